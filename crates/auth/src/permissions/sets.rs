//! Checks permissions against a set model. All subjects over a small alphabet are enumerated, and a rule is the set of
//! subjects that it covers. Over a million decisions are compared.

use super::*;
use crate::{Operation, Verdict, authorize};

/// Tokens of subjects. No rule names `c`: it stands for all others.
const LETTERS: [&str; 3] = ["a", "b", "c"];
/// Subjects may be one token longer than rules, so that `>` covers subjects that no other rule of that length does.
const TOKENS_MAX: usize = 4;
/// Queue group of the client under test.
const GROUP: &str = "q";
/// Groups that a rule may name: none, that of the client, another, and all.
const GROUPS: [Option<&str>; 4] = [None, Some(GROUP), Some("r"), Some("*")];

/// A set of subjects, as a bit mask over the list of all subjects.
type Set = u128;

/// All subjects of up to `max_tokens` tokens from `letters`; `last` may also be the final token.
fn words(letters: &[&str], last: Option<&str>, max_tokens: usize) -> Vec<String> {
    let (mut all, mut prefixes) = (Vec::new(), vec![String::new()]);
    for _ in 0..max_tokens {
        let longer =
            |end: &str| -> Vec<String> { prefixes.iter().map(|word| format!("{word}{end}.")).collect() };
        all.extend(last.into_iter().flat_map(longer));
        prefixes = letters.iter().flat_map(|letter| longer(letter)).collect();
        all.extend(prefixes.iter().cloned());
    }
    all.iter()
        .map(|word| word.trim_end_matches('.').to_owned())
        .collect()
}

/// Whether `rule` covers the literal `subject`, token by token.
fn covers(rule: &[&str], subject: &[&str]) -> bool {
    match (rule, subject) {
        ([">"], [_, ..]) => true,
        ([token, rule @ ..], [own, subject @ ..]) => (*token == "*" || token == own) && covers(rule, subject),
        (rule, subject) => rule.is_empty() && subject.is_empty(),
    }
}

/// All subjects and filters, and what each filter covers.
struct Model {
    subjects: Vec<String>,
    filters: Vec<(String, Set)>,
}

impl Model {
    fn new() -> Self {
        let subjects = words(&LETTERS, None, TOKENS_MAX);
        assert!(
            subjects.len() <= 128,
            "{} subjects do not fit in a set",
            subjects.len()
        );
        let set = |filter: &str| {
            let rule: Vec<&str> = filter.split('.').collect();
            let mut set = 0;
            for (at, subject) in subjects.iter().enumerate() {
                let tokens: Vec<&str> = subject.split('.').collect();
                set |= Set::from(covers(&rule, &tokens)) << at;
            }
            set
        };
        let filters = words(&["a", "b", "*"], Some(">"), TOKENS_MAX - 1);
        let filters = filters.into_iter().map(|filter| (set(&filter), filter));
        Self {
            filters: filters.map(|(set, filter)| (filter, set)).collect(),
            subjects,
        }
    }
}

/// A rule as the text of the configuration and as a set.
#[derive(Clone, Copy)]
struct ModelRule<'a> {
    text: &'a str,
    group: Option<&'a str>,
    set: Set,
}

impl ModelRule<'_> {
    fn rule(&self) -> Rule {
        let group = self.group.map_or_else(String::new, |group| format!(" {group}"));
        Rule::parse(&format!("{}{group}", self.text)).unwrap()
    }

    /// Whether the rule applies to subscriptions in `group`.
    fn applies_to(&self, group: Option<&str>) -> bool {
        self.group.is_none() || (group.is_some() && (self.group == group || self.group == Some("*")))
    }
}

/// The model's verdict on a subscription to the subjects in `requested`.
fn expected(allow: &[ModelRule<'_>], deny: &[ModelRule<'_>], requested: Set, group: Option<&str>) -> Verdict {
    let covering = || allow.iter().filter(|rule| requested & !rule.set == 0);
    let by_group = group.is_some() && covering().any(|rule| rule.group.is_some());
    let allows = |rule: &ModelRule<'_>| rule.group.is_some() == by_group && rule.applies_to(group);
    let concerned = || deny.iter().filter(|rule| rule.applies_to(group));
    if (!allow.is_empty() && !covering().any(allows)) || concerned().any(|rule| requested & !rule.set == 0) {
        Verdict::Denied
    } else if concerned().any(|rule| requested & rule.set != 0) {
        Verdict::Filtered
    } else {
        Verdict::Allowed
    }
}

/// Compares every decision for one user with the model, and returns the number of decisions.
fn check(model: &Model, allow: &[ModelRule<'_>], deny: &[ModelRule<'_>]) -> usize {
    let rules = SubjectRules {
        allow: Some(allow.iter().map(ModelRule::rule).collect()).filter(|list: &Vec<_>| !list.is_empty()),
        deny: deny.iter().map(ModelRule::rule).collect(),
    };
    let user = Permissions {
        publish: rules.clone(),
        subscribe: rules,
        ..Permissions::default()
    };
    let union = |rules: &[ModelRule<'_>]| rules.iter().fold(0, |all, rule| all | rule.set);
    let decide = |operation, subject: &str, group: Option<&str>| {
        authorize(
            Some(&user),
            operation,
            subject.as_bytes(),
            group.map(str::as_bytes),
        )
    };
    let mut decisions = 0;
    for group in [None, Some(GROUP)] {
        let hidden = deny
            .iter()
            .filter(|rule| rule.applies_to(group))
            .fold(0, |all, rule| all | rule.set);
        for (filter, set) in &model.filters {
            let verdict = decide(Operation::Subscribe, filter, group);
            let expected_verdict = expected(allow, deny, *set, group);
            assert_eq!(verdict, expected_verdict, "{filter} {group:?} of {user:?}");
            decisions += 1;
        }
        for (at, subject) in model.subjects.iter().enumerate() {
            let is_hidden = hidden >> at & 1 == 1;
            let verdict = decide(Operation::Receive, subject, group);
            assert_eq!(
                verdict.is_allowed(),
                !is_hidden,
                "{subject} {group:?} of {user:?}"
            );
            decisions += 1;
        }
    }
    // Rules with a queue group do not apply to publishing.
    if allow.iter().chain(deny).all(|rule| rule.group.is_none()) {
        let allowed = if allow.is_empty() { Set::MAX } else { union(allow) } & !union(deny);
        for (at, subject) in model.subjects.iter().enumerate() {
            let verdict = decide(Operation::Publish, subject, None);
            assert_eq!(
                verdict.is_allowed(),
                allowed >> at & 1 == 1,
                "{subject} of {user:?}"
            );
            decisions += 1;
        }
    }
    decisions
}

#[test]
fn a_million_decisions_match_the_set_model() {
    let model = Model::new();
    let known = |group| {
        let filters = model.filters.iter();
        filters.map(move |(text, set)| ModelRule {
            text,
            group,
            set: *set,
        })
    };
    let one: Vec<ModelRule<'_>> = known(None).collect();
    let mut decisions = 0;
    // Every pair of rules, allowed and denied, and each alone.
    for allow in &one {
        decisions += check(&model, &[*allow], &[]) + check(&model, &[], &[*allow]);
        for deny in &one {
            decisions += check(&model, &[*allow], &[*deny]);
        }
    }
    // Up to two allow and two deny rules, also with queue groups, from a fixed random seed.
    let all: Vec<ModelRule<'_>> = GROUPS.into_iter().flat_map(known).collect();
    let mut state = 1_u64;
    let mut pick = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(state >> 33).unwrap()
    };
    for _ in 0..2000 {
        let mut some =
            || -> Vec<ModelRule<'_>> { (0..pick() % 3).map(|_| all[pick() % all.len()]).collect() };
        let (allow, deny) = (some(), some());
        decisions += check(&model, &allow, &deny);
    }
    assert!(decisions > 1_000_000, "only {decisions} decisions");
}
