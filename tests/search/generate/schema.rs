//! The fields of requests, read from the declarations in `natterjack-jsapi`, so that a new field is searched at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The file that declares the request bodies other than configurations.
pub(crate) const REQUESTS: &str = include_str!("../../../crates/jsapi/src/api/request.rs");
/// The files that declare requests and their parts.
pub(crate) const SOURCES: [&str; 7] = [
    REQUESTS,
    include_str!("../../../crates/jsapi/src/stream.rs"),
    include_str!("../../../crates/jsapi/src/consumer.rs"),
    include_str!("../../../crates/jsapi/src/ack.rs"),
    include_str!("../../../crates/jsapi/src/extensions/redrive.rs"),
    include_str!("../../../crates/jsapi/src/extensions/incoming.rs"),
    include_str!("../../../crates/jsapi/src/extensions/tier.rs"),
];

pub(crate) static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::parse);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    /// The struct that has the field.
    pub(crate) owner: &'static str,
    /// The name in JSON.
    pub(crate) name: &'static str,
    /// The Rust type, without `Option` and `Vec`.
    pub(crate) kind: &'static str,
    pub(crate) is_list: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Schema {
    /// For each struct, the path to each field below it that is not itself a struct.
    leaves: BTreeMap<&'static str, Vec<Vec<Field>>>,
    fields: Vec<Field>,
    /// The texts of each enum.
    pub(crate) enums: BTreeMap<&'static str, Vec<&'static str>>,
}

/// The first string literal in `text`.
pub(crate) fn literal(text: &str) -> Option<&str> {
    text.split('"').nth(1)
}

impl Schema {
    fn parse() -> Self {
        let mut schema = Self::default();
        let mut owner = "";
        for line in SOURCES.iter().flat_map(|source| source.lines()) {
            let head = line.strip_prefix("    pub struct ");
            if let Some(head) = head.or_else(|| line.strip_prefix("    pub enum ")) {
                owner = head.split(':').next().unwrap_or_default();
            } else if line == "}" {
                owner = "";
            } else if !owner.is_empty() && !line.trim_start().starts_with("//") {
                schema.add(owner, line);
            }
        }
        let owners: BTreeSet<&str> = schema.fields.iter().map(|field| field.owner).collect();
        schema.leaves = owners
            .into_iter()
            .map(|owner| (owner, schema.paths(owner)))
            .collect();
        schema
    }

    /// Adds `name: Type => "json", rule;` or `Variant => "text",`.
    fn add(&mut self, owner: &'static str, line: &'static str) -> Option<()> {
        let (left, right) = line.split_once(" => ")?;
        let name = literal(right)?;
        let Some((_, declared)) = left.split_once(": ") else {
            self.enums.entry(owner).or_default().push(name);
            return Some(());
        };
        let inside = |wrapper, kind: &'static str| kind.strip_prefix(wrapper)?.strip_suffix('>');
        let kind = declared.split(" as ").next()?;
        let kind = inside("Option<", kind).unwrap_or(kind);
        let element = inside("Vec<", kind);
        self.fields.push(Field {
            owner,
            name,
            kind: element.unwrap_or(kind),
            is_list: element.is_some(),
        });
        Some(())
    }

    /// Empty if `root` is not a struct.
    pub(crate) fn leaves(&self, root: &str) -> &[Vec<Field>] {
        self.leaves.get(root).map_or(&[], Vec::as_slice)
    }

    fn paths(&self, root: &str) -> Vec<Vec<Field>> {
        let mut leaves = Vec::new();
        for field in self.fields.iter().filter(|field| field.owner == root) {
            let below = self.paths(field.kind);
            if below.is_empty() {
                leaves.push(vec![*field]);
            }
            leaves.extend(below.iter().map(|path| [&[*field], &path[..]].concat()));
        }
        leaves
    }
}
