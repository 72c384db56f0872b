//! Operators, accounts and users after they were made: changes, keys, exports and imports. Asks no server.

use crate::support::Server;
use crate::tool::{Said, command, said};

struct Store(tempfile::TempDir, Server);

impl Store {
    fn run(&self, line: &str) -> Said {
        let mut command = command(&self.1, &line.split(' ').collect::<Vec<_>>());
        command.env("XDG_DATA_HOME", self.0.path());
        said(command)
    }

    fn ok(&self, line: &str) -> String {
        let said = self.run(line);
        assert_eq!(said.code, 0, "{line}: {said:?}");
        said.out
    }

    fn nats(&self, line: &str) -> serde_json::Value {
        let claims: serde_json::Value = serde_json::from_str(&self.ok(line)).unwrap();
        claims["nats"].clone()
    }
}

#[test]
fn operators_and_accounts_can_be_edited() {
    let store = Store(tempfile::tempdir().unwrap(), Server::start());
    store.ok("auth operator add OP");
    store.ok("auth operator edit OP --tags a,b --account-server nats://here:4222");
    store.ok("auth operator edit OP --no-tags a");
    assert_eq!(store.nats("auth operator info OP -j")["tags"][0], "b");
    let key = store.ok("auth operator keys add OP");
    assert!(store.ok("auth operator keys ls OP").contains(&key));
    store.ok(&format!("auth operator keys rm OP {} -f", key.trim()));
    assert!(!store.ok("auth operator keys ls OP").contains(&key));

    for account in ["ONE", "TWO"] {
        store.ok(&format!("auth account add {account} --defaults"));
    }
    store.ok("auth account edit ONE --jetstream --js-disk 1GB --connections 5");
    let limits = &store.nats("auth account info ONE -j")["limits"];
    assert_eq!(
        (&limits["disk_storage"], &limits["conn"]),
        (&(1u64 << 30).into(), &5.into())
    );
    store.ok("auth user add joe ONE");
    store.ok("auth user edit joe ONE --pub-deny secret --payload 2KB");
    let user = store.nats("auth user info joe ONE -j");
    assert_eq!(
        (&user["pub"]["deny"][0], &user["payload"]),
        (&"secret".into(), &2048.into())
    );

    let joe = store.ok("auth user info joe ONE -j");
    let joe: serde_json::Value = serde_json::from_str(&joe).unwrap();
    store.ok("auth user rm joe ONE --revoke -f");
    let revoked = &store.nats("auth account info ONE -j")["revocations"];
    assert!(revoked[joe["sub"].as_str().unwrap()].is_number());

    let key = store.ok("auth account keys add ONE reader --sub-allow read.>");
    assert!(store.ok("auth account keys ls ONE").contains("reader"));
    for (name, wanted) in [("by-key", key.trim()), ("by-role", "reader")] {
        store.ok(&format!("auth user add {name} ONE --key {wanted}"));
        let shown = store.ok(&format!("auth user edit {name} ONE"));
        assert!(
            shown.contains(&format!("Issuer: {key}")) && !shown.contains("null"),
            "{shown}"
        );
        // Servers reject a scoped user who has limits of its own.
        let user = store.nats(&format!("auth user info {name} ONE -j"));
        assert!(
            user["subs"].is_null() && user["payload"].is_null() && user["issuer_account"].is_string(),
            "{user}"
        );
    }
    assert_eq!(
        store.run("auth user add x ONE --key reader --pub-allow a").code,
        1
    );
    assert_eq!(store.run("auth user add x ONE --key writer").code, 1);
    assert!(
        store
            .ok("auth account keys info ONE reader")
            .contains("Role: reader")
    );
    store.ok(&format!("auth account keys rm ONE --key {} -f", key.trim()));
    assert!(!store.ok("auth account keys ls ONE").contains("reader"));
}

#[test]
fn an_operator_moves_in_one_file() {
    let store = Store(tempfile::tempdir().unwrap(), Server::start());
    let other = Store(tempfile::tempdir().unwrap(), Server::start());
    store.ok("auth operator add OP");
    store.ok("auth account add ONE --defaults");
    store.ok("auth user add joe ONE");
    let file = store.0.path().join("backup").display().to_string();
    let key = store.0.path().join("curve.nk").display().to_string();
    store.ok(&format!("auth nkey gen curve --output {key}"));
    for flag in ["", &format!(" --key {key}")] {
        store.ok(&format!("auth operator backup OP {file}{flag} -f"));
        let name = if flag.is_empty() { "PLAIN" } else { "SEALED" };
        other.ok(&format!("auth operator restore {name} {file}{flag}"));
        other.ok(&format!(
            "auth user credential {file}.creds joe ONE --operator {name} -f"
        ));
        // The keys came along: what they sign is changed here.
        other.ok(&format!(
            "auth account edit ONE --operator {name} --connections 5"
        ));
    }
    assert_eq!(other.run(&format!("auth operator restore THIRD {file}")).code, 1);
}

#[test]
fn accounts_share_subjects() {
    let store = Store(tempfile::tempdir().unwrap(), Server::start());
    store.ok("auth operator add OP");
    for account in ["ONE", "TWO"] {
        store.ok(&format!("auth account add {account} --defaults"));
    }
    store.ok("auth account exports add prices prices.> ONE --description live");
    store.ok("auth account imports add prices prices.> TWO --source ONE --local from.one.>");
    assert_eq!(
        store
            .run("auth account imports add again prices.> TWO --source ONE")
            .code,
        1
    );
    assert_eq!(
        store
            .run("auth account imports add other x TWO --source NOBODY")
            .code,
        1
    );
    let export = &store.nats("auth account info ONE -j")["exports"][0];
    assert_eq!(
        (&export["type"], &export["description"]),
        (&"stream".into(), &"live".into())
    );
    let import = &store.nats("auth account info TWO -j")["imports"][0];
    assert_eq!(import["local_subject"], "from.one.>");
    assert!(import["account"].as_str().unwrap().starts_with('A'));
    store.ok("auth account imports rm prices.> TWO -f");
    assert_eq!(store.run("auth account imports info prices.> TWO").code, 1);

    store.ok("auth account mappings add ONE old new 60");
    store.ok("auth account mappings add ONE old newer 40");
    let mappings = store.ok("auth account mappings ls ONE");
    assert!(
        mappings.contains("newer") && mappings.contains("60"),
        "{mappings}"
    );
    store.ok("auth account mappings rm ONE old");
    assert!(!store.ok("auth account mappings ls ONE").contains("newer"));
}

#[test]
fn a_bucket_is_shared_between_accounts() {
    let store = Store(tempfile::tempdir().unwrap(), Server::start());
    store.ok("auth operator add OP");
    for account in ["ONE", "TWO"] {
        store.ok(&format!("auth account add {account} --defaults"));
    }
    store.ok("auth account exports kv B ONE");
    store.ok("auth account imports kv B one ONE TWO");
    let count = |account: &str, group: &str| {
        let nats = store.nats(&format!("auth account info {account} -j"));
        nats[group].as_array().map_or(0, Vec::len)
    };
    assert_eq!((count("ONE", "exports"), count("TWO", "imports")), (5, 5));
    let import = store.ok("auth account imports info $KV.B.> TWO -j");
    assert!(import.contains("one.$KV.B.>"), "{import}");
    assert_eq!(store.run("auth account exports kv B ONE").code, 1);
}

#[test]
fn keys_are_made_from_the_entropy_of_a_file() {
    let store = Store(tempfile::tempdir().unwrap(), Server::start());
    let file = store.0.path().join("random");
    std::fs::write(&file, [7; 32]).unwrap();
    let make = format!("auth nkey gen user --entropy {}", file.display());
    let key = store.ok(&make);
    assert!(key.starts_with("SU") && key == store.ok(&make));
    std::fs::write(&file, [7; 31]).unwrap();
    assert_eq!(store.run(&make).code, 1);
}
