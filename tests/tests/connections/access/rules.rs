//! The rules of the permission table: as a model of sets, and as configurations for each kind of connection.

use super::setup::Ports;
use super::wire::Listener;

pub(super) const SUBJECTS: [&str; 4] = ["a.x", "a.y", "b.x", "b.y"];
/// The filter that matches all of [`SUBJECTS`].
pub(super) const WIDE: &str = ">";

/// The way between the party and the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The party is a user on this listener of the client's server.
    Direct(Listener),
    /// It is behind a leaf node whose user has the permissions.
    Leaf,
    /// The same, and the leaf node plays the hub although it dials.
    LeafAsHub,
    /// It is behind a hub that the client's server dials, with `deny_imports` and `deny_exports`.
    Remote,
    /// It is behind a route, and the cluster has the permissions.
    Route,
    /// It is a user in another cluster.
    Gateway,
    /// It is a user of another account, and both accounts import.
    Import,
    /// It is behind a leaf node whose user belongs to that other account.
    ImportToLeaf,
}

impl Kind {
    pub(super) const fn is_leaf(self) -> bool {
        matches!(
            self,
            Self::Leaf | Self::LeafAsHub | Self::Remote | Self::ImportToLeaf
        )
    }
}

/// Entries for both directions, without `up.` or `down.`. Those with a queue group apply to subscriptions only.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Rule {
    pub(super) allow: &'static [&'static str],
    pub(super) deny: &'static [&'static str],
    /// Whether the party may answer requests.
    pub(super) responses: bool,
    /// Whether the probes on `end.>` are denied.
    pub(super) is_closed: bool,
}

const fn rule(allow: &'static [&'static str], deny: &'static [&'static str]) -> Rule {
    Rule {
        allow,
        deny,
        responses: false,
        is_closed: false,
    }
}

pub(super) const ALLOW: Rule = rule(&["a.*"], &[]);
pub(super) const DENY: Rule = rule(&[], &["a.y", "b.*"]);
pub(super) const BOTH: Rule = rule(&["a.*", "b.x"], &["a.y"]);
pub(super) const DENIED_QUEUE: Rule = rule(&[], &["a.x admins"]);
pub(super) const ALLOWED_QUEUE: Rule = rule(&["a.x workers", "b.*"], &[]);

/// The subjects that `filter` matches.
fn set(filter: &str) -> Vec<&'static str> {
    let matches = |subject: &&str| {
        let mut tokens = filter.split('.').zip(subject.split('.'));
        tokens.all(|(wanted, token)| ["*", WIDE, token].contains(&wanted))
    };
    SUBJECTS.into_iter().filter(matches).collect()
}

impl Rule {
    /// The sets of the entries of `list` that apply to `queue`.
    fn sets(list: &[&str], queue: Option<&str>) -> Vec<Vec<&'static str>> {
        let applies = |entry: &&str| match entry.split_once(' ') {
            Some((filter, group)) => (Some(group) == queue).then(|| set(filter)),
            None => Some(set(entry)),
        };
        list.iter().filter_map(applies).collect()
    }

    /// The subjects that reach a subscription to `filter`. With `must_fit` it has to lie within one allow entry.
    pub(super) fn model(&self, filter: &str, queue: Option<&str>, must_fit: bool) -> Vec<&'static str> {
        let (wanted, denied) = (set(filter), Self::sets(self.deny, queue).concat());
        let allowed = Self::sets(
            if self.allow.is_empty() {
                &[WIDE]
            } else {
                self.allow
            },
            queue,
        );
        let fits = allowed
            .iter()
            .any(|entry| wanted.iter().all(|subject| entry.contains(subject)));
        let allowed = allowed.concat();
        let passes =
            |subject: &&str| (fits || !must_fit) && allowed.contains(subject) && !denied.contains(subject);
        wanted.into_iter().filter(passes).collect()
    }

    /// The entries of `list` as subjects of `direction`.
    fn entries(list: &[&str], direction: &str) -> Vec<String> {
        let applies = |entry: &&&str| direction == "down" || !entry.contains(' ');
        list.iter()
            .filter(applies)
            .map(|entry| format!("{direction}.{entry}"))
            .collect()
    }

    fn lists(&self, direction: &str) -> String {
        let (mut allow, mut deny) = (
            Self::entries(self.allow, direction),
            Self::entries(self.deny, direction),
        );
        deny.extend(self.is_closed.then(|| "end.>".to_owned()));
        if self.allow.is_empty() {
            return format!("{{ deny: {:?} }}", [deny, vec!["none".into()]].concat());
        }
        allow.push("end.>".into());
        allow.extend((direction == "down").then(|| "service".to_owned()));
        format!("{{ allow: {allow:?}, deny: {deny:?} }}")
    }

    fn accounts(&self, kind: Kind) -> String {
        let (up, down, responses) = (self.lists("up"), self.lists("down"), self.responses);
        let party = format!(
            "{{user: party, password: party, permissions: {{ publish: {up}, subscribe: {down}, allow_responses: {responses} }} }}"
        );
        let client = "{user: client, password: client}";
        if !matches!(kind, Kind::Import | Kind::ImportToLeaf) {
            return format!("accounts {{ A {{ jetstream: enabled, users: [ {client}, {party} ] }} }}\n");
        }
        let exports =
            |direction: &str| format!("{{stream: \"{direction}.>\"}}, {{stream: \"end.{direction}.>\"}}");
        let imports = |account: &str, direction: &str| {
            let import = |subject| format!("{{stream: {{account: {account}, subject: \"{subject}.>\"}}}}");
            format!(
                "{}, {}",
                import(direction.to_owned()),
                import(format!("end.{direction}"))
            )
        };
        format!(
            "accounts {{\n\
             A {{ users: [ {client} ], exports: [ {} ], imports: [ {}, {{service: {{account: B, subject: service}}}} ] }}\n\
             B {{ users: [ {party} ], exports: [ {}, {{service: service}} ], imports: [ {} ] }} }}\n",
            exports("down"),
            imports("B", "up"),
            exports("up"),
            imports("A", "down"),
        )
    }

    /// The configurations of the client's server, and of the party's if that is another one.
    pub(super) fn configs(&self, kind: Kind, ports: Ports) -> (String, Option<String>) {
        let Ports {
            leaf,
            route,
            gateway,
            mqtt: spare,
            ..
        } = ports;
        let (accounts, open) = (self.accounts(kind), Self::default().accounts(Kind::Leaf));
        let listen = |port| format!("listen: \"127.0.0.1:{port}\"");
        let hub = format!("leafnodes {{ {} }}\n", listen(leaf));
        let remote = |user: &str, more: &str| {
            let url = format!("nats://{user}:{user}@127.0.0.1:{leaf}");
            format!("leafnodes {{ reconnect: 1, remotes: [ {{ url: \"{url}\", account: A\n{more} }} ] }}\n")
        };
        match kind {
            Kind::Direct(_) => (accounts + &ports.for_users(|_| None), None),
            Kind::Import => (accounts, None),
            Kind::Leaf | Kind::ImportToLeaf => (accounts + &hub, Some(open + &remote("party", ""))),
            Kind::LeafAsHub => (accounts + &hub, Some(open + &remote("party", "hub: true"))),
            Kind::Remote => {
                let (up, down) = (Self::entries(self.deny, "up"), Self::entries(self.deny, "down"));
                let lists = format!("deny_imports: {up:?}, deny_exports: {down:?}");
                (open.clone() + &remote("client", &lists), Some(open + &hub))
            }
            Kind::Route => {
                let lists = format!(
                    "permissions {{ import: {}, export: {} }}",
                    self.lists("up"),
                    self.lists("down")
                );
                let routes = format!("routes: [\"nats://127.0.0.1:{route}\"]");
                let cluster = |port, more| format!("{open}cluster {{ name: C, {}\n{more} }}", listen(port));
                (cluster(route, lists), Some(cluster(spare, routes)))
            }
            Kind::Gateway => {
                let other = format!("gateways: [ {{name: HERE, url: \"nats://127.0.0.1:{gateway}\"}} ]");
                let here = format!("{open}gateway {{ name: HERE, {} }}", listen(gateway));
                (
                    here,
                    Some(format!(
                        "{accounts}gateway {{ name: THERE, {}, {other} }}",
                        listen(spare)
                    )),
                )
            }
        }
    }
}
