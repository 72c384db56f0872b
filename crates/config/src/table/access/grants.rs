//! Reads `streams`, `buckets`, `objects` and `private_inbox` of a `permissions` block.

use natterjack_auth::Rule;
use natterjack_auth::permissions::{GrantKind, Grants};
use natterjack_conf::{Kind, Value};
use natterjack_jsapi::subjects::check_name;
use natterjack_subject::is_valid_subject;

use crate::loader::walk::Diagnostics;

/// Replaces each `{{claim}}` in a text with a sample value, so that the text can be validated. Fails for a bad template.
pub(crate) type Sample = fn(&str) -> Result<String, String>;

/// The [`Sample`] of a configured user, which has no claims.
pub(crate) fn literal(text: &str) -> Result<String, String> {
    if text.contains("{{") {
        return Err("claims can be used only in the rules of oidc".to_owned());
    }
    Ok(text.to_owned())
}

struct Reader<'a> {
    sample: Sample,
    f: &'a mut Diagnostics,
    grants: Grants,
}

/// Reads the grants in the block `permissions`.
pub(crate) fn read(permissions: &Value, sample: Sample, f: &mut Diagnostics) -> Grants {
    let mut reader = Reader {
        sample,
        f,
        grants: Grants::default(),
    };
    let mut turned_off = None;
    for (key, value) in permissions.as_map().into_iter().flatten() {
        match key.to_lowercase().as_str() {
            "streams" => reader.blocks(value, Reader::stream),
            "buckets" => reader.blocks(value, Reader::bucket),
            "objects" => reader.objects(value),
            "private_inbox" => match reader.f.flag(value) {
                Some(true) => reader.grants.private_inbox = true,
                Some(false) => turned_off = Some(value),
                None => {}
            },
            _ => {}
        }
    }
    if let Some(value) = turned_off.filter(|_| reader.grants.is_private()) {
        let text = "private_inbox cannot be false for a user with streams, buckets or objects";
        reader.f.error(value, text);
    }
    reader.grants
}

fn is_name(text: &str) -> bool {
    check_name(text).is_ok()
}

fn is_filter(text: &str) -> bool {
    is_valid_subject(text.as_bytes())
}

impl Reader<'_> {
    /// Whether `text` is valid. If not, reports an error that calls it a `kind`.
    fn check(&mut self, at: &Value, text: &str, kind: &str, is_valid: fn(&str) -> bool) -> bool {
        let is_word = |sample: &str| !sample.contains(char::is_whitespace) && Rule::parse(sample).is_ok();
        match (self.sample)(text) {
            Ok(sample) if is_valid(&sample) && is_word(&sample) => return true,
            Ok(_) => self.f.error(at, format!("{text:?} is not a valid {kind}")),
            Err(why) => self.f.error(at, format!("{text:?}: {why}")),
        }
        false
    }

    /// Reads a text or a list of texts.
    fn texts(&mut self, value: &Value, kind: &str, is_valid: fn(&str) -> bool) -> Vec<String> {
        let items = match &value.kind {
            Kind::List(items) => items,
            _ => std::slice::from_ref(value),
        };
        let read = |item| {
            self.f
                .text(item)
                .filter(|text| self.check(item, text, kind, is_valid))
        };
        items.iter().filter_map(read).collect()
    }

    /// Reads a block of blocks, and calls `field` with the name of each and its keys.
    fn blocks(&mut self, value: &Value, field: fn(&mut Self, &str, &str, &Value)) {
        self.grants.streams.get_or_insert_default();
        let Some(blocks) = value.as_map() else {
            return self.f.mismatch(value, "map[string]interface {}");
        };
        for (name, block) in blocks {
            match block.as_map() {
                _ if !self.check(block, name, "name of a stream or bucket", is_name) => {}
                None => self.f.mismatch(block, "map[string]interface {}"),
                Some(fields) if fields.is_empty() => {
                    self.f.error(
                        block,
                        format!("{name:?} grants nothing; for all of it, write read: \">\""),
                    );
                }
                Some(fields) => {
                    for (key, value) in fields {
                        field(self, name, &key.to_lowercase(), value);
                    }
                }
            }
        }
    }

    fn stream(&mut self, stream: &str, key: &str, value: &Value) {
        match key {
            "read" => {
                for filter in self.texts(value, "subject", is_filter) {
                    self.grants.add(GrantKind::Read, stream, &filter);
                }
            }
            "consumers" => {
                for name in self.texts(value, "consumer name", is_name) {
                    self.grants.add(GrantKind::Consumer, stream, &name);
                }
            }
            _ => {
                let text = format!(
                    "Unknown field {key:?} of a stream, expected read or consumers; writing needs publish"
                );
                self.f.error(value, text);
            }
        }
    }

    fn bucket(&mut self, bucket: &str, key: &str, value: &Value) {
        if !matches!(key, "read" | "write") {
            return self.f.error(
                value,
                format!("Unknown field {key:?} of a bucket, expected read or write"),
            );
        }
        let stream = format!("KV_{bucket}");
        let kind = if key == "read" {
            GrantKind::Read
        } else {
            GrantKind::Write
        };
        for keys in self.texts(value, "key", is_filter) {
            self.grants.add(kind, &stream, &format!("$KV.{bucket}.{keys}"));
        }
    }

    fn objects(&mut self, value: &Value) {
        self.grants.streams.get_or_insert_default();
        for store in self.texts(value, "name of an object store", is_name) {
            self.grants.add(GrantKind::Read, &format!("OBJ_{store}"), ">");
        }
    }
}

#[cfg(test)]
mod tests {
    use natterjack_auth::Permissions;
    use natterjack_auth::oidc::RulePermissions;
    use natterjack_conf::NoSource;
    use natterjack_grants::Caller;

    use crate::Options;
    use crate::tests::parse;

    fn load(text: &str) -> Result<Options, String> {
        parse(text, "g.conf", &mut NoSource).map_err(|errors| errors.concat())
    }

    fn permissions(block: &str) -> Result<Permissions, String> {
        let settings = load(&format!(
            "authorization {{ users: [ {{ user: a, permissions: {{ {block} }} }} ] }}"
        ))?;
        let user = &settings.authorization.users[0];
        Ok(user.permissions.as_deref().unwrap().clone())
    }

    #[test]
    fn grants_close_what_they_do_not_open() {
        let wide =
            permissions("buckets: { B: { read: [a, \"b.*\"], Write: a } }, objects: F, publish: \">\"")
                .unwrap();
        assert!(
            wide.can_publish(b"x") && !wide.can_publish(b"$JS.API.INFO") && !wide.can_publish(b"$KV.B.c")
        );
        assert!(!wide.can_publish(b"$MQTT.sess.x"));
        let caller = Caller::new("a", Some(&wide), None).unwrap();
        assert!(caller.may_read("KV_B", b"$KV.B.b.1") && !caller.may_read("KV_B", b"$KV.B.c"));
        assert!(caller.may_read("OBJ_F", b"$O.F.C.x") && caller.is_private());
        assert!(caller.check_subject(b"$KV.B.a").is_ok() && caller.check_subject(b"$KV.B.b.1").is_err());
        for block in [
            "streams: {}",
            "objects: [], publish: []",
            "buckets: {}, publish: { deny: y }",
        ] {
            assert!(!permissions(block).unwrap().can_publish(b"x"), "{block}");
        }
        let inbox = permissions("private_inbox: true").unwrap();
        assert!(inbox.can_publish(b"$JS.API.INFO") && !inbox.can_deliver(b"_INBOX.x", None));
        assert_eq!(permissions("private_inbox: false"), Ok(Permissions::default()));
    }

    #[test]
    fn invalid_grants_are_refused() {
        for (block, expected) in [
            ("streams: [S]", "expected a block"),
            ("streams: { S: true }", "expected a block"),
            ("streams: { S: {} }", "grants nothing"),
            ("streams: { \"*\": { read: a } }", "not a valid name"),
            ("streams: { S: { write: a } }", "writing needs publish"),
            ("streams: { S: { read: \"a b\" } }", "not a valid subject"),
            ("streams: { S: { read: \"a.>.b\" } }", "not a valid subject"),
            (
                "streams: { S: { read: \"a.{{sub}}\" } }",
                "only in the rules of oidc",
            ),
            (
                "streams: { S: { consumers: \"*\" } }",
                "not a valid consumer name",
            ),
            ("buckets: { B: { consumers: a } }", "expected read or write"),
            ("buckets: { B: { read: \"\" } }", "not a valid key"),
            ("objects: [ 5 ]", "expected a string"),
            ("objects: F, private_inbox: false", "cannot be false"),
            ("publish: { deny: \"a queue\" }", "not a valid subject"),
        ] {
            let error = permissions(block).unwrap_err();
            assert!(error.contains(expected), "{block}: {error}");
        }
    }

    #[test]
    fn routes_have_no_grants() {
        for place in [
            "permissions: { … }",
            "authorization { user: a, password: b, permissions: { … } }",
        ] {
            for block in ["objects: F", "streams: {}", "private_inbox: true"] {
                let text = format!("cluster {{ port: 1, {} }}", place.replace('…', block));
                let error = load(&text).unwrap_err();
                assert!(error.contains("only for clients"), "{error}");
            }
        }
    }

    #[test]
    fn grants_follow_variables_and_defaults() {
        let block = "streams: { S: { read: a, consumers: c } }, publish: \">\"";
        let expected = permissions(block).unwrap();
        let provider = "name: p, issuer: \"https://example.com\", audience: a";
        let text = format!(
            "SET = {{ {block} }}
            accounts {{ A {{ default_permissions: $SET, users: [ {{ user: b, permissions: $SET }} ] }} }}
            authorization {{
              default_permissions: $SET, users: [ {{ user: a }} ]
              oidc: [ {{ {provider}, rules: [ {{ account: A }}, {{ account: \"$G\" }} ] }} ]
            }}"
        );
        let settings = load(&text).unwrap();
        let (global, account) = (&settings.authorization, &settings.accounts[0]);
        for own in [
            &global.default_permissions,
            &global.users[0].permissions,
            &account.default_permissions,
            &account.users[0].permissions,
        ] {
            assert_eq!(own.as_deref(), Some(&expected));
        }
        let rules = settings.logins.oidc[0].tokens.rules.iter();
        let of_rules: Vec<_> = rules.map(|rule| &rule.permissions).collect();
        assert_eq!(of_rules, [&RulePermissions::Defaults(Some(expected.into())); 2]);
    }
}
