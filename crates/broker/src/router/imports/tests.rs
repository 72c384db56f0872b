//! Property test with random exports and imports: a message reaches another account through exactly those imports that
//! an export allows.

use std::collections::BTreeSet;

use natterjack_auth::account::{Draft, Export, Import, Kind, Links};
use natterjack_config::Options;
use natterjack_subject::{is_subset, matches};
use parking_lot::Mutex;

use super::*;
use crate::broker::Broker;
use crate::router::sub;

const ACCOUNTS: [&str; 4] = ["A", "B", "C", "D"];
const SUBJECTS: [&str; 7] = ["a", "a.b", "a.*", "*.b", "a.>", "b.>", "b.a"];
const MESSAGES: [&str; 5] = ["a", "a.b", "a.a", "b.a", "x.b"];

/// A xorshift generator for test cases.
struct Random(u64);

impl Random {
    fn below(&mut self, max: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % max as u64).unwrap()
    }

    fn pick<'a>(&mut self, list: &[&'a str]) -> &'a str {
        list[self.below(list.len())]
    }
}

/// The accounts and subjects on which a message was delivered.
type Deliveries = BTreeSet<(String, String)>;

/// Records all messages in one account.
#[derive(Debug)]
struct Recorder {
    account: &'static str,
    deliveries: Arc<Mutex<Deliveries>>,
}

impl sub::Service for Recorder {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let subject = String::from_utf8(message.subject.to_vec()).unwrap();
        self.deliveries.lock().insert((self.account.into(), subject));
        true
    }
}

fn drafts(random: &mut Random) -> Vec<Draft> {
    let draft = |name: &str, random: &mut Random| {
        let mut draft = Draft::new(name);
        for _ in 0..random.below(4) {
            let mut export = Export::stream(random.pick(&SUBJECTS));
            export.kind = [Kind::Stream, Kind::Service][random.below(2)];
            if random.below(3) == 0 {
                export.accounts.push(random.pick(&ACCOUNTS).into());
            }
            draft.exports.push(export);
        }
        for _ in 0..random.below(3) {
            let to = ["", "", "x.y"][random.below(3)];
            let mut import = Import::stream(random.pick(&ACCOUNTS), random.pick(&SUBJECTS), to);
            import.kind = [Kind::Stream, Kind::Service][random.below(2)];
            draft.imports.push(import);
        }
        draft
    };
    ACCOUNTS.iter().map(|name| draft(name, random)).collect()
}

/// Whether an export of `drafts` lets `importer` have `subject`.
fn is_allowed(drafts: &[Draft], kind: Kind, exporter: &str, subject: &str, importer: &str) -> bool {
    let owner = drafts.iter().find(|draft| draft.account == exporter).unwrap();
    owner.exports.iter().any(|export| {
        let covers = is_subset(subject.as_bytes(), export.subject.as_bytes());
        let same = |other: &&Export| other.kind == kind && other.subject == export.subject;
        let mut allowed = owner
            .exports
            .iter()
            .filter(same)
            .flat_map(|export| &export.accounts);
        let is_open = allowed.clone().next().is_none();
        export.kind == kind && covers && (is_open || allowed.any(|name| name == importer))
    })
}

/// The reference model: where a message published in `account` must be delivered.
fn expected(links: &Links, drafts: &[Draft], account: &str, subject: &str) -> Deliveries {
    let text = |subject: &[u8]| String::from_utf8(subject.to_vec()).unwrap();
    let mut deliveries = Deliveries::new();
    let mut pending = vec![(account.to_owned(), subject.to_owned())];
    while let Some(at) = pending.pop() {
        if !deliveries.insert(at.clone()) {
            continue;
        }
        for service in links.of(&at.0).map_or(&[][..], |linked| &linked.services) {
            if matches(at.1.as_bytes(), service.local.as_bytes()) {
                assert!(is_allowed(
                    drafts,
                    Kind::Service,
                    &service.account,
                    &service.subject,
                    &at.0
                ));
                pending.push((service.account.clone(), text(&service.target(at.1.as_bytes()))));
            }
        }
    }
    for importer in ACCOUNTS {
        for stream in links.of(importer).map_or(&[][..], |linked| &linked.streams) {
            if stream.account == account && matches(subject.as_bytes(), stream.subject.as_bytes()) {
                assert!(is_allowed(
                    drafts,
                    Kind::Stream,
                    account,
                    &stream.subject,
                    importer
                ));
                deliveries.insert((
                    importer.to_owned(),
                    text(&stream.local_subject(subject.as_bytes())),
                ));
            }
        }
    }
    deliveries
}

#[test]
fn messages_leave_their_account_by_allowed_imports_only() {
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    let (mut linked, mut imported) = (0, 0);
    while linked < 1_500 {
        let drafts = drafts(&mut random);
        // The model does not cover the cycles that an account's imports from itself create.
        let imports_itself =
            |draft: &Draft| draft.imports.iter().any(|import| import.account == draft.account);
        let Ok(links) = Links::check(&drafts) else {
            continue;
        };
        if links.is_empty() || drafts.iter().any(imports_itself) {
            continue;
        }
        linked += 1;
        let broker = Broker::new(Options::default(), "test").unwrap();
        let deliveries = Arc::new(Mutex::new(Deliveries::new()));
        for account in ACCOUNTS {
            let recorder = Recorder {
                account,
                deliveries: Arc::clone(&deliveries),
            };
            let account = broker.accounts.add(Account::new(account, true));
            account.subscribe(&Sub::service(b">", Arc::new(recorder)));
        }
        broker.accounts.apply_imports(&links);
        for account in ACCOUNTS {
            let mut dispatcher = Dispatcher::new(&broker, &broker.accounts.get(account).unwrap());
            for subject in MESSAGES {
                dispatcher.route(&Routed {
                    subject: subject.as_bytes(),
                    ..Routed::default()
                });
                let deliveries = std::mem::take(&mut *deliveries.lock());
                let expected = expected(&links, &drafts, account, subject);
                assert_eq!(deliveries, expected, "{subject} in {account}: {drafts:?}");
                imported += deliveries.len() - 1;
            }
        }
        // Without imports, the accounts are isolated again.
        broker.accounts.apply_imports(&Links::default());
        let mut dispatcher = Dispatcher::new(&broker, &broker.accounts.get("A").unwrap());
        dispatcher.route(&Routed {
            subject: b"a.b",
            ..Routed::default()
        });
        assert_eq!(*deliveries.lock(), Deliveries::from([("A".into(), "a.b".into())]));
    }
    assert!(imported > 300, "{imported}");
}
