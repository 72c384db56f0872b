//! Connection kind by rule. A restricted party and an unrestricted client exchange messages, and what arrives is compared
//! with a model of sets. Subjects towards the client begin with `up.`, those towards the party with `down.`.

use std::time::Duration;

use natterjack_tests::{Outcome, Server, run_within, within};
use serde_json::json;
use tokio::time::timeout;

use super::rules::{ALLOW, ALLOWED_QUEUE, BOTH, DENIED_QUEUE, DENY, Kind, Rule, SUBJECTS, WIDE};
use super::setup::{LIMIT, Ports, Program, TEST_LIMIT, programs, start};
use super::wire::{Credentials, Listener, Wire, unique};

/// Subjects of servers among themselves, for which no allow list here has an entry.
const INTERNAL: [&str; 6] = [
    "$JS.ACK.S.c.1.1.1.1.0",
    "_R_.abc.def",
    "_GR_.aaaaaa.bbbbbb.up.b.y",
    "$GR.aaaa.x",
    "$NRG.x",
    "$LDS.x",
];
/// Time after which a probe for interest is sent again.
const PROBE: Duration = Duration::from_millis(20);

/// The servers of one cell of the table.
struct Cell {
    kind: Kind,
    rule: Rule,
    /// The programs of the client's server and of the party's.
    programs: (Program, Program),
    ports: Ports,
    inside: Server,
    outside: Option<Server>,
}

impl Cell {
    async fn start(kind: Kind, rule: Rule, programs: (Program, Program)) -> Outcome<Self> {
        let ports = Ports::new()?;
        let (inside, outside) = rule.configs(kind, ports);
        let inside = start(&programs.0, &inside).await?;
        let outside = match outside {
            Some(config) => Some(start(&programs.1, &config).await?),
            None => None,
        };
        Ok(Self {
            kind,
            rule,
            programs,
            ports,
            inside,
            outside,
        })
    }

    async fn log_in(&self, server: &Server, listener: Listener, user: &str) -> Outcome<Wire> {
        let stream = self.ports.dial(server, listener).await?;
        let wire = Wire::log_in(stream, listener, None, &Credentials::user(user)).await?;
        Ok(wire.ok_or("refused")?)
    }

    async fn client(&self) -> Outcome<Wire> {
        self.log_in(&self.inside, Listener::Client, "client").await
    }

    async fn party(&self) -> Outcome<Wire> {
        let listener = match self.kind {
            Kind::Direct(listener) => listener,
            _ => Listener::Client,
        };
        self.log_in(self.outside.as_ref().unwrap_or(&self.inside), listener, "party")
            .await
    }

    /// The sender and the receiver of `direction`.
    async fn ends(&self, direction: &str) -> Outcome<(Wire, Wire)> {
        let (client, party) = (self.client().await?, self.party().await?);
        Ok(if direction == "up" {
            (party, client)
        } else {
            (client, party)
        })
    }

    /// Compares one set of subscriptions with the model.
    async fn check(&self, direction: &str, filters: &[&str], queue: Option<&str>) -> Outcome {
        let (mut sender, mut receiver) = self.ends(direction).await?;
        for filter in filters {
            receiver.subscribe(&format!("{direction}.{filter}"), queue).await;
        }
        self.compare(direction, (&mut sender, &mut receiver), filters, queue)
            .await?;
        receiver.leave().await;
        Ok(())
    }

    async fn compare(
        &self,
        direction: &str,
        ends: (&mut Wire, &mut Wire),
        filters: &[&str],
        queue: Option<&str>,
    ) -> Outcome {
        let subjects = SUBJECTS.map(|subject| format!("{direction}.{subject}"));
        let came = exchange(direction, ends.0, ends.1, &subjects).await?;
        let must_fit = self.kind == Kind::Route || (direction == "down" && !self.kind.is_leaf());
        let model = filters
            .iter()
            .flat_map(|filter| self.rule.model(filter, queue, must_fit));
        let model: Vec<_> = model.map(|subject| format!("{direction}.{subject}")).collect();
        assert_eq!(came, model, "{filters:?} {queue:?} {}", self.name());
        Ok(())
    }

    fn name(&self) -> String {
        format!("{:?} {:?} {:?}", self.kind, self.rule, self.programs)
    }

    async fn check_lists(&self) -> Outcome {
        self.check("up", &SUBJECTS, None).await?;
        // nats-server does not apply `import` to the messages of a wildcard.
        if self.kind != Kind::Route || self.programs.0.is_none() {
            self.check("up", &[WIDE], None).await?;
        }
        let has_queues = self
            .rule
            .allow
            .iter()
            .chain(self.rule.deny)
            .any(|entry| entry.contains(' '));
        let queues = [None, Some("admins"), Some("workers")];
        for queue in &queues[..if has_queues && self.kind != Kind::Direct(Listener::Mqtt) {
            3
        } else {
            1
        }] {
            self.check("down", &SUBJECTS, *queue).await?;
            self.check("down", &[WIDE], *queue).await?;
        }
        Ok(())
    }

    async fn check_internal_subjects(&self) -> Outcome {
        for direction in ["up", "down"] {
            let (mut sender, mut receiver) = self.ends(direction).await?;
            for subject in INTERNAL
                .into_iter()
                .chain(["up.b.y", "_GR_.*.*.*.*.*", "_R_.*.*"])
            {
                receiver.subscribe(subject, None).await;
            }
            let came = exchange(
                direction,
                &mut sender,
                &mut receiver,
                &INTERNAL.map(str::to_owned),
            )
            .await?;
            assert_eq!(came, [""; 0], "{direction} {}", self.name());
        }
        Ok(())
    }

    /// The party answers a request twice, and writes to a reply subject that it was not given.
    async fn check_responses(&self) -> Outcome {
        let (mut client, mut party) = (self.client().await?, self.party().await?);
        client.subscribe("_INBOX.*", None).await;
        party.subscribe("service", None).await;
        exchange("down", &mut client, &mut party, &[]).await?;
        exchange("up", &mut party, &mut client, &[]).await?;
        client.publish("service", Some("_INBOX.asked")).await;
        let request = within("the request", LIMIT, party.next()).await?;
        let reply = request.reply.ok_or("no reply subject")?;
        let came = exchange(
            "up",
            &mut party,
            &mut client,
            &[reply.clone(), reply, "_INBOX.other".into()],
        )
        .await?;
        assert_eq!(came, ["_INBOX.asked"], "{}", self.name());
        Ok(())
    }
}

/// Waits until the earlier subscriptions of `receiver` are known to the server of `sender`, and then publishes to
/// `subjects`. Returns those that arrive.
async fn exchange(
    direction: &str,
    sender: &mut Wire,
    receiver: &mut Wire,
    subjects: &[String],
) -> Outcome<Vec<String>> {
    let [last, probe] = [unique(), unique()].map(|number| format!("end.{direction}.{number}"));
    receiver.subscribe(&last, None).await;
    receiver.subscribe(&probe, None).await;
    let mut came = Vec::new();
    let probing = async {
        while !came.contains(&probe) {
            sender.publish(&probe, None).await;
            if let Ok(message) = timeout(PROBE, receiver.next()).await {
                came.push(message?.subject);
            }
        }
        Ok(())
    };
    within(&probe, LIMIT, probing).await?;
    for subject in subjects.iter().chain([&last]) {
        sender.publish(subject, None).await;
    }
    came.extend(receiver.until(&last).await?);
    came.retain(|subject| *subject != probe);
    Ok(came)
}

/// The server under test on both sides, and nats-server on both or either.
fn pairs(kind: Kind) -> Vec<(Program, Program)> {
    let all = programs();
    let pairs = all
        .iter()
        .flat_map(|inside| all.iter().map(move |outside| (inside.clone(), outside.clone())));
    let has_two = !matches!(kind, Kind::Direct(_) | Kind::Import);
    pairs
        .filter(|(inside, outside)| has_two || inside == outside)
// As a hub that dials, nats-server applies the publish permissions to both directions.
.filter(|(_, outside)| kind != Kind::LeafAsHub || outside.is_none())
        .collect()
}

/// One row of the table.
async fn check(kind: Kind) -> Outcome {
    let rules: &[Rule] = match kind {
        Kind::Remote => &[DENY],
        Kind::Route => &[ALLOW, DENY, BOTH],
        _ => &[ALLOW, DENY, BOTH, DENIED_QUEUE],
    };
    let has_user = !matches!(kind, Kind::Remote | Kind::Route);
    for programs in pairs(kind) {
        for rule in rules {
            let cell = Cell::start(kind, *rule, programs.clone()).await?;
            cell.check_lists().await?;
            if !rule.allow.is_empty() {
                cell.check_internal_subjects().await?;
            }
        }
        // On a leaf connection nats-server applies neither an allow entry for a queue group nor `allow_responses`.
        if has_user && (!kind.is_leaf() || programs == (None, None)) {
            Cell::start(kind, ALLOWED_QUEUE, programs.clone())
                .await?
                .check_lists()
                .await?;
            if kind != Kind::Direct(Listener::Mqtt) {
                let rule = Rule {
                    responses: true,
                    ..ALLOW
                };
                Cell::start(kind, rule, programs).await?.check_responses().await?;
            }
        }
    }
    // A reload of `deny_imports` and `deny_exports` is refused.
    if kind != Kind::Remote {
        check_reload(kind).await?;
    }
    Ok(())
}

/// Subscriptions that were made before a reload obey the new rule. Probes pass only once that is in force.
async fn check_reload(kind: Kind) -> Outcome {
    let before = Rule {
        is_closed: true,
        ..Rule::default()
    };
    let mut cell = Cell::start(kind, before, (None, None)).await?;
    let (mut client, mut party) = (cell.client().await?, cell.party().await?);
    client.subscribe("up.>", None).await;
    party.subscribe("down.>", None).await;
    assert!(client.answers().await && party.answers().await);
    cell.rule = DENY;
    match (cell.rule.configs(kind, cell.ports), &mut cell.outside) {
        ((_, Some(config)), Some(outside)) if kind == Kind::Gateway => outside.reload(&config).await?,
        ((config, _), _) => cell.inside.reload(&config).await?,
    }
    cell.compare("up", (&mut party, &mut client), &[WIDE], None)
        .await?;
    cell.compare("down", (&mut client, &mut party), &[WIDE], None)
        .await
}

macro_rules! rows {
    ($($name:ident: $kind:expr,)*) => {$(
        #[test]
        fn $name() -> Outcome {
            run_within(TEST_LIMIT, check($kind))
        }
    )*};
}

rows! {
    client: Kind::Direct(Listener::Client),
    websocket: Kind::Direct(Listener::WebSocket),
    mqtt: Kind::Direct(Listener::Mqtt),
    leaf_node: Kind::Leaf,
    leaf_node_as_hub: Kind::LeafAsHub,
    remote: Kind::Remote,
    route: Kind::Route,
    gateway: Kind::Gateway,
    import: Kind::Import,
    import_to_leaf_node: Kind::ImportToLeaf,
}

/// A push consumer's messages show their stored subject, but travel on the deliver subject, and its permissions count.
#[test]
#[ignore = "slow"]
fn push_deliveries_obey_the_permissions_of_the_deliver_subject() -> Outcome {
    let kinds = [
        Kind::Direct(Listener::Client),
        Kind::Leaf,
        Kind::Import,
        Kind::ImportToLeaf,
    ];
    run_within(TEST_LIMIT, async {
        for kind in kinds {
            let mut cell = Cell::start(kind, DENY, (None, None)).await?;
            let config = cell
                .rule
                .configs(kind, cell.ports)
                .0
                .replace("A { users", "A { jetstream: enabled, users");
            cell.inside.reconfigure(&format!(
                "{config}\njetstream {{ store_dir: \"{}\" }}",
                cell.inside.dir().join("own").display()
            ));
            cell.inside.restart().await?;
            let (mut client, mut party) = cell.ends("down").await?;
            for subject in ["down.*.*", "stored.*"] {
                party.subscribe(subject, None).await;
            }
            let admin = async_nats::ConnectOptions::with_user_and_password("client".into(), "client".into());
            let admin = admin.connect(cell.inside.url()).await?;
            let stream = json!({"name": "S", "subjects": ["stored.*"]});
            admin
                .request("$JS.API.STREAM.CREATE.S", stream.to_string().into())
                .await?;
            exchange("down", &mut client, &mut party, &[]).await?;
            for name in ["y", "x"] {
                admin.request(format!("stored.{name}"), "".into()).await?;
            }
            // Where the party shares the account, it has just got the originals.
            exchange("down", &mut client, &mut party, &[]).await?;
            // A consumer waits for a subscription to its very subject.
            for name in ["y", "x"] {
                client.subscribe(&format!("down.a.{name}"), None).await;
                let config = json!({"deliver_subject": format!("down.a.{name}"), "filter_subject": format!("stored.{name}")});
                let request = json!({"stream_name": "S", "config": config});
                admin
                    .request("$JS.API.CONSUMER.CREATE.S", request.to_string().into())
                    .await?;
                client.until(&format!("stored.{name}")).await?;
            }
            let mut came = party.until("stored.x").await?;
            came.extend(exchange("down", &mut client, &mut party, &[]).await?);
            assert_eq!(came, [""; 0], "{}", cell.name());
        }
        Ok(())
    })
}
