//! Templates: rights of a kind of users, with places for the differences between them, such as `orders.{{name()}}.>`.

use std::collections::BTreeMap;

use natterjack_subject::is_valid_subject;

use super::account::AccountClaims;
use super::rules::SubjectClaims;
use super::token::Claims;
use super::user::UserClaims;

/// Subjects that the templates of one user may make.
const SUBJECTS_MAX: usize = 4096;

/// The user that a template is filled in for, and its account.
#[derive(Clone, Copy)]
pub(super) struct For<'a> {
    pub(super) user: &'a Claims<UserClaims>,
    pub(super) account: &'a Claims<AccountClaims>,
}

/// Values of all labels `name:value`.
fn labelled(tags: &[String], name: &str) -> Vec<String> {
    let prefix = format!("{name}:");
    let values = tags.iter().filter_map(|tag| tag.strip_prefix(&prefix));
    values.map(str::to_owned).collect()
}

impl For<'_> {
    /// Lists the values for a place; `None` where no such place exists.
    fn values(self, place: &str) -> Option<Vec<String>> {
        let place = place.trim();
        let lower = place.to_lowercase();
        let argument = |function: &str| lower.strip_prefix(function)?.strip_suffix(')');
        Some(match lower.as_str() {
            "name()" => vec![self.user.name.clone()],
            "subject()" => vec![self.user.subject.clone()],
            "account-name()" => vec![self.account.name.clone()],
            "account-subject()" => vec![self.account.subject.clone()],
            _ => match (argument("tag("), argument("account-tag(")) {
                (Some(name), _) => labelled(&self.user.tags, name),
                (None, Some(name)) => labelled(&self.account.tags, name),
                (None, None) => return None,
            },
        })
    }

    /// Everything that `text` may become. A repeated placeholder has the same value throughout a subject.
    fn each(self, text: &str) -> Option<Vec<String>> {
        // Each subject so far, with the values that it has chosen.
        let mut made = vec![(String::new(), BTreeMap::<&str, usize>::new())];
        let (mut rest, mut combinations) = (text, 1_usize);
        while let Some((before, place, behind)) = next_place(rest) {
            let values = self.values(place)?;
            combinations = combinations.saturating_mul(values.len());
            if combinations > SUBJECTS_MAX {
                return None;
            }
            for (start, chosen) in std::mem::take(&mut made) {
                let fits = |(at, _): &(usize, &String)| chosen.get(place).is_none_or(|earlier| earlier == at);
                for (at, value) in values.iter().enumerate().filter(fits) {
                    let mut chosen = chosen.clone();
                    chosen.insert(place, at);
                    made.push((format!("{start}{before}{value}"), chosen));
                }
            }
            rest = behind;
        }
        Some(made.into_iter().map(|(start, _)| start + rest).collect())
    }

    /// Fills a list in. Entries that make no subject are left out; where that would allow more, it fails.
    fn list(self, list: &[String], is_denied: bool) -> Option<Vec<String>> {
        if !list.iter().any(|text| next_place(text).is_some()) {
            return Some(list.to_vec());
        }
        let mut filled = Vec::new();
        for text in list {
            let made = self.each(text)?;
            let count = made.len();
            let valid: Vec<_> = made
                .into_iter()
                .filter(|text| is_valid_subject(text.as_bytes()))
                .collect();
            if is_denied && (count == 0 || valid.len() < count) {
                return None;
            }
            filled.extend(valid);
            if filled.len() > SUBJECTS_MAX {
                return None;
            }
        }
        Some(filled)
    }

    fn subjects(self, claims: &SubjectClaims) -> Option<SubjectClaims> {
        let allow = self.list(&claims.allow, false)?;
        let mut deny = self.list(&claims.deny, true)?;
        // An empty list would allow everything.
        if allow.is_empty() && !claims.allow.is_empty() {
            deny.push(">".to_owned());
        }
        Some(SubjectClaims { allow, deny })
    }

    /// The rights of the user by `template`; `None` when they cannot be filled in.
    pub(super) fn fill(self, template: &UserClaims) -> Option<UserClaims> {
        Some(UserClaims {
            publish: self.subjects(&template.publish)?,
            subscribe: self.subjects(&template.subscribe)?,
            issuer_account: self.user.body.issuer_account.clone(),
            ..template.clone()
        })
    }
}

/// Splits `text` into the parts before the first place, in it and behind it.
fn next_place(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{{")?;
    let (place, behind) = rest.split_once("}}")?;
    Some((before, place, behind))
}
