//! Compares the decisions with a model in which a filter is the set of subjects that it matches.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::request::{MsgGet, StreamInfoRequest};

use super::{admit, consumer, user};
use crate::Caller;
use crate::entries::Entry;

/// A set of subjects, as a bit mask over the list of all subjects.
type Set = u64;

/// All subjects with up to `tokens_max` tokens from `letters` after `$KV.B`. The final token may also be `last`.
fn words(letters: &[&str], last: Option<&str>, tokens_max: usize) -> Vec<String> {
    let (mut all, mut prefixes) = (Vec::new(), vec!["$KV.B".to_owned()]);
    for _ in 0..tokens_max {
        let longer =
            |end: &str| -> Vec<String> { prefixes.iter().map(|word| format!("{word}.{end}")).collect() };
        all.extend(last.into_iter().flat_map(longer));
        prefixes = letters.iter().flat_map(|letter| longer(letter)).collect();
        all.extend(prefixes.iter().cloned());
    }
    all
}

fn covers(filter: &[&str], subject: &[&str]) -> bool {
    match (filter, subject) {
        ([">"], [_, ..]) => true,
        ([token, filter @ ..], [own, subject @ ..]) => {
            (*token == "*" || token == own) && covers(filter, subject)
        }
        (filter, subject) => filter.is_empty() && subject.is_empty(),
    }
}

/// The decision on each kind of request that can name `filter`. Requests with a list also name `other`, which is granted.
fn decisions(caller: &Caller, filter: &str, other: &str) -> [bool; 7] {
    let get = |change: &dyn Fn(&mut MsgGet)| {
        let mut request = MsgGet::default();
        change(&mut request);
        caller.check_get("S", &request).is_ok()
    };
    let info = StreamInfoRequest {
        subjects_filter: filter.to_owned(),
        ..StreamInfoRequest::default()
    };
    let several = ConsumerConfig {
        filter_subjects: vec![other.to_owned(), filter.to_owned()],
        ..ConsumerConfig::default()
    };
    [
        get(&|request| request.last_by_subj.push_str(filter)),
        get(&|request| request.next_by_subj.push_str(filter)),
        get(&|request| request.multi_last = vec![other.to_owned(), filter.to_owned()]),
        caller.check_info("S", &info).is_ok(),
        admit(caller, consumer(None, filter), &[], false).is_ok(),
        admit(caller, several, &[], false).is_ok(),
        caller
            .check_use("S", "c", &consumer(Some("anna"), filter))
            .is_ok(),
    ]
}

#[test]
fn every_pair_of_grants_matches_the_set_model() {
    // No filter names `c`, which stands for all other tokens, and subjects may be longer than filters.
    let mut subjects = words(&["a", "b", "c"], None, 3);
    subjects.push("other".to_owned());
    let set = |filter: &str| {
        let filter: Vec<&str> = filter.split('.').collect();
        let has = |subject: &String| covers(&filter, &subject.split('.').collect::<Vec<_>>());
        subjects
            .iter()
            .rev()
            .fold(0, |set, subject| set << 1 | Set::from(has(subject)))
    };
    let mut filters = words(&["a", "b", "*"], Some(">"), 2);
    filters.push(">".to_owned());
    let mut counts = [0; 2];
    for (one, two) in filters
        .iter()
        .flat_map(|one| filters.iter().map(move |two| (one, two)))
    {
        let entries = [
            Entry::Only,
            Entry::Read("S", one),
            Entry::Read("S", two),
            Entry::Read("T", ">"),
            Entry::Write("S", two),
        ];
        let local = user("anna", &entries, None);
        let remote = Caller::decode(local.encode(b"$JS.API.DIRECT.GET.S").as_bytes());
        let is_within = |wanted: Set| wanted & !set(one) == 0 || wanted & !set(two) == 0;
        for filter in &filters {
            let expected = is_within(set(filter));
            assert_eq!(
                decisions(&remote, filter, one),
                [expected; 7],
                "{filter} in {one} and {two}"
            );
            counts[usize::from(expected)] += 1;
        }
        assert_eq!(
            admit(&remote, consumer(None, ""), &[], false).is_ok(),
            is_within(set(">"))
        );
        let inbox = local.to_private(b"_INBOX.x").unwrap();
        for (at, subject) in subjects.iter().enumerate() {
            let (bytes, is_readable) = (subject.as_bytes(), is_within(1 << at));
            assert_eq!(
                remote.may_read("S", bytes),
                is_readable,
                "{subject} in {one} and {two}"
            );
            assert_eq!(
                local.may_receive(&inbox, bytes, Some(b"$JS.ACK.S.c.1.1.1.1.0")),
                is_readable
            );
            if subject.starts_with("$KV.") {
                assert_eq!(
                    local.check_subject(bytes).is_ok(),
                    set(two) >> at & 1 == 1,
                    "{subject} in {two}"
                );
            }
        }
    }
    assert!(counts.iter().all(|count| *count > 1000), "{counts:?}");
}
