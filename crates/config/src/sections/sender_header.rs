//! `sender_header`, at the top level and in accounts.

use std::collections::BTreeMap;

use natterjack_auth::GLOBAL_ACCOUNT;
use natterjack_auth::account::{Links, SenderSubjects, has_no_sender};
use natterjack_conf::Value;
use natterjack_subject::Filter;

use crate::loader::walk::Diagnostics;
use crate::options::Options;

const KEY: &str = "sender_header";

/// Reads each account's `sender_header`, and extends it to the accounts whose messages reach it by the imports in `links`.
pub(crate) fn read(
    tree: &BTreeMap<String, Value>,
    options: &Options,
    links: &Links,
    is_operator_mode: bool,
    f: &mut Diagnostics,
) -> SenderSubjects {
    let accounts = values(tree, "accounts").filter_map(Value::as_map).flatten();
    let blocks = accounts.filter_map(|(name, block)| Some((name.as_str(), block.as_map()?)));
    let mut subjects = SenderSubjects::new();
    for (account, block) in blocks.chain([(GLOBAL_ACCOUNT, tree)]) {
        for value in values(block, KEY) {
            if is_operator_mode {
                f.error(value, "sender_header is not supported in operator mode");
            }
            let list = subjects.entry(account.to_owned()).or_default();
            list.extend(filters(value, f));
        }
    }
    links.extend_sender_subjects(&mut subjects, |name| {
        let account = options.accounts.iter().find(|account| account.name == name);
        account.map_or(&options.mappings, |account| &account.mappings)
    });
    subjects
}

/// The values of `key` in `block`, in any case.
fn values<'a>(block: &'a BTreeMap<String, Value>, key: &'a str) -> impl Iterator<Item = &'a Value> {
    let found = block.iter().filter(move |(name, _)| name.to_lowercase() == key);
    found.map(|(_, value)| value)
}

fn filters(value: &Value, f: &mut Diagnostics) -> Vec<Filter> {
    if value.as_list().is_some_and(<[Value]>::is_empty) {
        f.error(value, "sender_header needs at least one subject");
    }
    let mut filters = Vec::new();
    for text in f.texts(KEY, value) {
        match Filter::parse(text.as_bytes()) {
            Ok(_) if has_no_sender(text.as_bytes()) => {
                f.error(
                    value,
                    format!("sender_header cannot list {text:?}, which the server uses itself"),
                );
            }
            Ok(filter) => filters.push(filter),
            Err(_) => f.error(
                value,
                format!("sender_header subject {text:?} is not a valid subject"),
            ),
        }
    }
    filters
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use crate::tests::parse;

    /// Each account with its subjects, or the errors.
    fn load(text: &str) -> Result<Vec<String>, String> {
        let settings = parse(text, "s.conf", &mut NoSource).map_err(|errors| errors.concat())?;
        assert_eq!(settings.unsupported, []);
        let accounts = settings.logins.sender_subjects.iter();
        let lines = accounts.map(|(account, list)| {
            let list = list
                .iter()
                .map(|filter| String::from_utf8_lossy(filter.as_bytes()));
            format!("{account}:{}", list.collect::<Vec<_>>().join(","))
        });
        Ok(lines.collect())
    }

    #[test]
    fn the_top_level_is_the_global_account() {
        let text = "sender_header: \"a.>\"\naccounts { A { Sender_Header: [b, \"$KV.c.*\"] }, B {} }";
        assert_eq!(load(text).unwrap(), ["$G:a.>", "A:b,$KV.c.*"]);
    }

    #[test]
    fn accounts_whose_messages_arrive_are_included() {
        let text = r#"accounts {
            APP { sender_header: ["orders.>", "feed.eu"], mappings: { old: "orders.old" }
                  exports: [{service: "orders.*"}, {service: old}, {service: time}, {stream: news}]
                  imports: [{stream: {account: FEED, subject: "feed.*"}}, {service: {account: GEO, subject: geo}}] }
            FEED { exports: [{stream: "feed.*"}] }
            GEO { exports: [{service: geo}] }
            WEB { exports: [{service: "shop.new"}]
                  imports: [{service: {account: APP, subject: "orders.*"}, to: "shop.*"},
                            {service: {account: APP, subject: old}}, {service: {account: APP, subject: time}}] }
            EDGE { imports: [{service: {account: WEB, subject: "shop.new"}, to: buy}] }
            READER { imports: [{stream: {account: APP, subject: news}}] }
        }"#;
        let expected = [
            "APP:orders.>,feed.eu",
            "EDGE:buy",
            "FEED:feed.eu",
            "GEO:",
            "WEB:shop.*,old",
        ];
        assert_eq!(load(text).unwrap(), expected);
    }

    #[test]
    fn invalid_lists_are_refused() {
        for (text, expected) in [
            ("sender_header: true", "unsupported type bool"),
            ("sender_header: false", "unsupported type bool"),
            ("sender_header: []", "at least one subject"),
            (
                "accounts { A { sender_header: \"a..b\" } }",
                "not a valid subject",
            ),
            ("sender_header: \"a b\"", "not a valid subject"),
            ("sender_header: \"$JS.API.>\"", "the server uses itself"),
            (
                "sender_header: a\ntrusted_keys: OCAT33MTVU2VUOIMGNGUNXJ66AH2RLSDAF3MUBCYAY5QMIL65NQM6XQG",
                "not supported in operator mode",
            ),
        ] {
            let error = load(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
