//! Expands the permission templates of scoped signing keys, such as `orders.{{name()}}.>`, for one user.

use std::collections::BTreeMap;

use natterjack_subject::is_valid_subject;

use super::account::AccountClaims;
use super::rules::SubjectClaims;
use super::token::Claims;
use super::user::UserClaims;

/// Maximum number of subjects that a template list may expand to.
const SUBJECTS_MAX: usize = 4096;
/// Bytes that may be copied to expand one list. Each placeholder copies all partial subjects, so the number of subjects
/// alone does not bound the work of a login.
const COPIED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// What an allocation, or an entry in a map, counts as.
const ITEM_BYTES: usize = 32;

/// The user that a template is expanded for, and its account.
#[derive(Clone, Copy)]
pub(super) struct TemplateContext<'a> {
    pub(super) user: &'a Claims<UserClaims>,
    pub(super) account: &'a Claims<AccountClaims>,
}

/// The values of all tags of the form `name:value`.
fn tag_values(tags: &[String], name: &str) -> Vec<String> {
    let prefix = format!("{name}:");
    let values = tags.iter().filter_map(|tag| tag.strip_prefix(&prefix));
    values.map(str::to_owned).collect()
}

impl TemplateContext<'_> {
    /// Returns the values of a placeholder, or `None` if it is unknown.
    fn values(self, placeholder: &str) -> Option<Vec<String>> {
        let placeholder = placeholder.trim();
        let lower = placeholder.to_lowercase();
        let argument = |function: &str| lower.strip_prefix(function)?.strip_suffix(')');
        Some(match lower.as_str() {
            "name()" => vec![self.user.name.clone()],
            "subject()" => vec![self.user.subject.clone()],
            "account-name()" => vec![self.account.name.clone()],
            "account-subject()" => vec![self.account.subject.clone()],
            _ => match (argument("tag("), argument("account-tag(")) {
                (Some(name), _) => tag_values(&self.user.tags, name),
                (None, Some(name)) => tag_values(&self.account.tags, name),
                (None, None) => return None,
            },
        })
    }

    /// Returns every expansion of `text`. A repeated placeholder has the same value throughout a subject.
    fn expand_subject(self, text: &str, budget: &mut usize) -> Option<Vec<String>> {
        // Each partial subject, with the value chosen for each placeholder so far.
        let mut expansions = vec![(String::new(), BTreeMap::<&str, usize>::new())];
        let (mut rest, mut combinations) = (text, 1_usize);
        let mut charge = |bytes: usize| budget.checked_sub(bytes + ITEM_BYTES).map(|left| *budget = left);
        while let Some((before, placeholder, after)) = next_placeholder(rest) {
            let values = self.values(placeholder)?;
            let tags = self.user.tags.len() + self.account.tags.len();
            charge(tags + values.iter().map(String::len).sum::<usize>())?;
            combinations = combinations.saturating_mul(values.len());
            if combinations > SUBJECTS_MAX {
                return None;
            }
            for (start, chosen) in std::mem::take(&mut expansions) {
                let fits =
                    |(at, _): &(usize, &String)| chosen.get(placeholder).is_none_or(|earlier| earlier == at);
                for (at, value) in values.iter().enumerate().filter(fits) {
                    charge(start.len() + before.len() + value.len() + chosen.len() * ITEM_BYTES)?;
                    let mut chosen = chosen.clone();
                    chosen.insert(placeholder, at);
                    expansions.push((format!("{start}{before}{value}"), chosen));
                }
            }
            rest = after;
        }
        charge(expansions.len() * rest.len())?;
        Some(expansions.into_iter().map(|(start, _)| start + rest).collect())
    }

    /// Expands a list. Invalid subjects are dropped from an allow list. In a deny list that would widen access, so it
    /// fails instead.
    fn expand_list(self, list: &[String], is_deny_list: bool) -> Option<Vec<String>> {
        if !list.iter().any(|text| next_placeholder(text).is_some()) {
            return Some(list.to_vec());
        }
        let (mut filled, mut budget) = (Vec::new(), COPIED_BYTES_MAX);
        for text in list {
            let expansions = self.expand_subject(text, &mut budget)?;
            let count = expansions.len();
            let valid: Vec<_> = expansions
                .into_iter()
                .filter(|text| is_valid_subject(text.as_bytes()))
                .collect();
            if is_deny_list && (count == 0 || valid.len() < count) {
                return None;
            }
            filled.extend(valid);
            if filled.len() > SUBJECTS_MAX {
                return None;
            }
        }
        Some(filled)
    }

    fn expand_rules(self, claims: &SubjectClaims) -> Option<SubjectClaims> {
        let allow = self.expand_list(&claims.allow, false)?;
        let mut deny = self.expand_list(&claims.deny, true)?;
        // An empty list would allow everything.
        if allow.is_empty() && !claims.allow.is_empty() {
            deny.push(">".to_owned());
        }
        Some(SubjectClaims { allow, deny })
    }

    /// Expands `template` for the user; returns `None` if that fails.
    pub(super) fn expand(self, template: &UserClaims) -> Option<UserClaims> {
        Some(UserClaims {
            publish: self.expand_rules(&template.publish)?,
            subscribe: self.expand_rules(&template.subscribe)?,
            issuer_account: self.user.body.issuer_account.clone(),
            ..template.clone()
        })
    }
}

/// Splits `text` into the text before the first placeholder, the placeholder's contents, and the text after it.
fn next_placeholder(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{{")?;
    let (placeholder, after) = rest.split_once("}}")?;
    Some((before, placeholder, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_of_an_expansion_is_bounded() {
        let user = Claims {
            name: "n".to_owned(),
            tags: (0..SUBJECTS_MAX).map(|n| format!("t:{n}")).collect(),
            ..Claims::default()
        };
        let account = &Claims::default();
        let expand = |list: &[String]| TemplateContext { user: &user, account }.expand_list(list, false);
        let usual = "orders.{{tag(t)}}.{{name()}}.{{name()}}.>".to_owned();
        assert_eq!(expand(&[usual]).unwrap().len(), SUBJECTS_MAX);
        assert_eq!(
            expand(&["{{tag(t)}}".to_owned() + &".{{name()}}".repeat(100)]),
            None
        );
        assert_eq!(expand(&["{{tag(t)}}".to_owned() + &"a".repeat(10_000)]), None);
        // These are invalid and dropped, so they never reach the limit on subjects.
        assert_eq!(expand(&vec!["{{tag(t)}}..".to_owned(); 1000]), None);
    }
}
