//! API subjects that nats-server lacks need the permission of the nearest one that it has.

use std::collections::BTreeSet;

use natterjack_auth::access::is_extension;
use natterjack_jsapi::ApiCall;
use natterjack_subject::matches;

/// The calls of an account in nats-server 2.15.1.
const CALLS_OF_NATS_SERVER: &str = "INFO STREAM.NAMES STREAM.LIST STREAM.CREATE.* STREAM.UPDATE.* STREAM.INFO.* \
    STREAM.DELETE.* STREAM.PURGE.* STREAM.MSG.GET.* STREAM.MSG.DELETE.* STREAM.SNAPSHOT.* STREAM.RESTORE.* \
    STREAM.PEER.REMOVE.* STREAM.PEER.EVACUATE.* STREAM.CANCEL_MOVE.* STREAM.LEADER.STEPDOWN.* CONSUMER.CREATE.> \
    CONSUMER.DURABLE.CREATE.*.* CONSUMER.NAMES.* CONSUMER.LIST.* CONSUMER.INFO.*.* CONSUMER.DELETE.*.* \
    CONSUMER.PAUSE.*.* CONSUMER.UNPIN.*.* CONSUMER.RESET.*.* CONSUMER.LEADER.STEPDOWN.*.* CONSUMER.PEER.REMOVE.*.* \
    CONSUMER.PEER.EVACUATE.*.* CONSUMER.MSG.NEXT.*.* DIRECT.GET.>";

/// Tries the parser with all combinations of the upper-case words in its source.
#[test]
fn every_call_that_nats_server_lacks_is_in_the_table_of_extensions() {
    let source = include_str!("../../../crates/jsapi/src/api/subjects.rs");
    let literals = source.split('"').skip(1).step_by(2);
    let is_word = |word: &&str| word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    let words: BTreeSet<&str> = literals
        .flat_map(|text| text.split('.'))
        .filter(is_word)
        .collect();
    let pairs = words
        .iter()
        .flat_map(|first| words.iter().map(move |second| [*first, second]));
    let mut extensions = BTreeSet::new();
    for ([first, second], third) in pairs.flat_map(|pair| words.iter().map(move |third| (pair, *third))) {
        let mut call = [first, second, third]
            .join(".")
            .replace("..", ".")
            .trim_matches('.')
            .to_owned();
        for _arguments in 0..4 {
            let is_known = |known: &str| matches(call.as_bytes(), known.as_bytes());
            if ApiCall::parse(&call).is_some() && !CALLS_OF_NATS_SERVER.split(' ').any(is_known) {
                assert!(is_extension(format!("$JS.API.{call}").as_bytes()), "{call}");
                extensions.insert(call.clone());
            }
            call.push_str(".x");
        }
    }
    assert!(extensions.contains("CONSUMER.EXPLAIN.x.x"), "{extensions:?}");
}
