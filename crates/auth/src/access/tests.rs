//! Tests of the prefix table, and of permissions on links between servers.

use super::*;

fn rules(allow: &[&str], deny: &[&str]) -> SubjectRules {
    let parse = |texts: &[&str]| texts.iter().map(|text| Rule::parse(text).unwrap()).collect();
    SubjectRules {
        allow: (!allow.is_empty()).then(|| parse(allow)),
        deny: parse(deny),
    }
}

/// Authorizes `subject`, or `subject queue`, with the same lists for publish and subscribe.
fn allows(party: Party, lists: &SubjectRules, action: Action, subject: &str) -> bool {
    let permissions = Permissions {
        publish: lists.clone(),
        subscribe: lists.clone(),
        ..Permissions::default()
    };
    let (subject, queue) = match subject.split_once(' ') {
        Some((subject, queue)) => (subject, Some(queue.as_bytes())),
        None => (subject, None),
    };
    decide(party, Some(&permissions), action, subject.as_bytes(), queue).is_allowed()
}

#[test]
fn reply_prefixes_do_not_bypass_link_permissions() {
    for lists in [rules(&["tele.>"], &[]), rules(&[], &["$JS.>", "_R_.>"])] {
        for subject in ["$JS.ACK.S.c.1.1.1.1.0", "_R_.abc.def"] {
            for action in TRAFFIC {
                assert!(
                    !allows(Party::Leaf, &lists, *action, subject),
                    "{action:?} {subject}"
                );
            }
        }
    }
}

#[test]
fn a_gateway_reply_is_authorized_by_the_subject_after_its_prefix() {
    let prefix = "_GR_.F2cAWZ.SrYTpb.";
    for lists in [rules(&["open", "_GR_.>"], &[]), rules(&[], &["secret"])] {
        for action in MESSAGES {
            let allows = |subject: String| allows(Party::Leaf, &lists, *action, &subject);
            assert!(allows(format!("{prefix}open")));
            assert!(!allows(format!("{prefix}secret")));
            assert!(!allows(format!("{prefix}{prefix}secret")));
        }
    }
    let lists = rules(&[], &["secret"]);
    assert!(!allows(
        Party::Client,
        &lists,
        Action::Deliver,
        &format!("{prefix}secret")
    ));
    assert!(!allows(
        Party::Route,
        &lists,
        Action::Publish,
        &format!("{prefix}secret")
    ));
    for cut in 0..=prefix.len() {
        assert!(!allows(
            Party::Leaf,
            &rules(&["open"], &[]),
            Action::Publish,
            &prefix[..cut]
        ));
    }
}

#[test]
fn only_interest_in_loop_detection_and_gateway_replies_is_exempt() {
    let deny_all = rules(&[], &[">"]);
    for subject in ["$LDS.x", "_GR_.>", "$GR.>"] {
        for action in TRAFFIC {
            let is_exempt = INTEREST.contains(action);
            assert_eq!(allows(Party::Leaf, &deny_all, *action, subject), is_exempt);
            assert!(!allows(Party::Client, &deny_all, *action, subject));
            assert!(!allows(Party::Route, &deny_all, *action, subject));
        }
    }
}

#[test]
fn mqtt_messages_cross_a_leaf_connection_by_their_topic() {
    let lists = rules(&["tele.>"], &["tele.secret"]);
    for prefix in ["$MQTT.msgs.", "$MQTT.rmsgs."] {
        for action in MESSAGES {
            let allows = |topic: &str| allows(Party::Leaf, &lists, *action, &format!("{prefix}{topic}"));
            assert!(allows("tele.heat") && !allows("tele.secret") && !allows("other"));
        }
        assert!(allows(
            Party::Leaf,
            &lists,
            Action::Announce,
            &format!("{prefix}>")
        ));
        assert!(!allows(
            Party::Client,
            &lists,
            Action::Publish,
            &format!("{prefix}tele.heat")
        ));
    }
    for subject in ["$MQTT.sess.hash", "$MQTT.sub.x"] {
        assert!(!allows(Party::Leaf, &lists, Action::Publish, subject));
        assert!(allows(Party::Route, &lists, Action::Publish, subject));
        assert!(!allows(
            Party::Route,
            &rules(&[], &["$MQTT.>"]),
            Action::Publish,
            subject
        ));
    }
}

#[test]
fn interest_that_overlaps_the_allow_list_crosses_a_leaf_connection() {
    let lists = rules(
        &["tele.site1.>", "*.status", "jobs.* workers"],
        &["tele.site1.secret.>"],
    );
    for action in INTEREST {
        let allows = |subject| allows(Party::Leaf, &lists, *action, subject);
        assert!(allows(">") && allows("tele.>") && allows("tele.*.heat") && allows("door.*"));
        assert!(allows("jobs.a workers") && allows("jobs.> workers"));
        assert!(!allows("jobs.a") && !allows("jobs.a admins"));
        assert!(!allows("tele.site2.>") && !allows("tele.site1.secret.*") && !allows("other"));
    }
    assert!(!allows(Party::Client, &lists, Action::Subscribe, "tele.>"));
    assert!(!allows(Party::Route, &lists, Action::Subscribe, "tele.>"));
    let delivers = |subject| allows(Party::Leaf, &lists, Action::Deliver, subject);
    assert!(delivers("tele.site1.heat") && delivers("jobs.a workers"));
    assert!(!delivers("tele.site2.heat") && !delivers("tele.site1.secret.a") && !delivers("jobs.a admins"));
}

#[test]
fn a_denied_queue_group_denies_no_other_receiver() {
    let lists = rules(&[], &["jobs admins"]);
    for party in [Party::Client, Party::Leaf, Party::Route] {
        for action in [Action::Subscribe, Action::Deliver] {
            assert!(allows(party, &lists, action, "jobs") && allows(party, &lists, action, "jobs workers"));
            assert!(!allows(party, &lists, action, "jobs admins"));
        }
    }
    assert!(allows(Party::Leaf, &lists, Action::Publish, "jobs"));
}

#[test]
fn only_the_system_account_publishes_raft_subjects() {
    let verdict = |party| decide(party, None, Action::Publish, b"$NRG.x", None);
    assert_eq!(verdict(Party::Client), Verdict::Reserved);
    assert_eq!(verdict(Party::SystemClient), Verdict::Allowed);
    let verdict = decide(Party::SystemClient, None, Action::Publish, b"_GR_.x", None);
    assert_eq!(verdict, Verdict::Reserved);
}

#[test]
fn a_wildcard_in_a_published_subject_is_an_ordinary_token() {
    let lists = rules(&[], &["secret.*"]);
    for party in [Party::Client, Party::Leaf] {
        for action in MESSAGES {
            assert!(
                !allows(party, &lists, *action, "secret.>") && !allows(party, &lists, *action, "secret.*")
            );
            assert!(allows(party, &lists, *action, "secret.>.more"));
        }
    }
}

#[test]
fn a_deny_entry_covers_the_extensions_near_it() {
    for (denied, subject) in [
        ("$JS.API.STREAM.CREATE.>", "$JS.API.STREAM.TEMPLATE.CREATE.T"),
        ("$JS.API.STREAM.CREATE.PAY", "$JS.API.STREAM.TEMPLATE.CREATE.T"),
        (
            "$JS.*.API.STREAM.DELETE.*",
            "$JS.hub.API.STREAM.TEMPLATE.DELETE.T",
        ),
        ("other.STREAM.INFO.*", "other.STREAM.TEMPLATE.INFO.T"),
        ("$JS.API.STREAM.NAMES", "$JS.API.STREAM.TEMPLATE.NAMES"),
        ("$JS.API.CONSUMER.INFO.S.c", "$JS.API.CONSUMER.EXPLAIN.S.c"),
        ("$SYS.REQ.SERVER.*.CONNZ", "$SYS.REQ.SERVER.PING.SLOWZ"),
        ("$SYS.REQ.SERVER.*.JSZ", "$SYS.REQ.SERVER.PING.FINDINGZ"),
        ("$JS.API.STREAM.INFO.S", "$JS.API.STREAM.EXPLAIN.S"),
        ("$JS.API.STREAM.MSG.DELETE.S", "$JS.API.STREAM.TIER.S"),
        ("$JS.API.STREAM.NAMES", "$JS.API.TIER.LIST"),
        ("$JS.API.STREAM.SNAPSHOT.S", "$JS.API.TIER.SAVE"),
        ("$JS.API.STREAM.RESTORE.S", "$JS.API.TIER.RESTORE"),
        ("$SYS.REQ.SERVER.PING.JSZ", "$SYS.REQ.SERVER.PING.CONSOLE"),
    ] {
        let (lists, unrelated) = (rules(&[], &[denied]), rules(&[], &["$JS.API.CONSUMER.INFO.S.d"]));
        for (party, action) in [
            (Party::Client, Action::Publish),
            (Party::SystemClient, Action::Publish),
            (Party::Leaf, Action::Publish),
            (Party::Leaf, Action::Deliver),
            (Party::Route, Action::Publish),
        ] {
            assert!(!allows(party, &lists, action, subject), "{party:?} {subject}");
            assert!(allows(party, &unrelated, action, subject), "{party:?} {subject}");
        }
        let by_gateway = format!("_GR_.aaaaaa.bbbbbb.{subject}");
        assert!(!allows(Party::Leaf, &lists, Action::Publish, &by_gateway));
        assert!(allows(Party::Client, &lists, Action::Deliver, subject));
    }
}

#[test]
fn an_allow_entry_grants_an_extension_only_by_name_or_with_its_nearest_subject() {
    let may_create = |allow: &[&str], deny: &[&str]| {
        let subject = "$JS.API.STREAM.TEMPLATE.CREATE.S";
        allows(Party::Client, &rules(allow, deny), Action::Publish, subject)
    };
    assert!(may_create(&["$JS.API.STREAM.>"], &[]));
    assert!(may_create(&["$JS.API.STREAM.TEMPLATE.>"], &[]));
    assert!(!may_create(
        &["$JS.API.STREAM.TEMPLATE.>"],
        &["$JS.API.STREAM.CREATE.*"]
    ));
    assert!(!may_create(&["$JS.API.STREAM.*.S", "$JS.API.STREAM.*.*.S"], &[]));
    assert!(!may_create(&["$JS.API.STREAM.CREATE.*"], &[]));
}
