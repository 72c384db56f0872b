//! `{{account-hash()}}` and its relatives. Unlike the other functions they are replaced once, when a configuration or an
//! account is loaded, and so may also stand in exports, imports and deny lists.

use crate::names::name_hash;

/// Length of an account's hash, as in the subjects of acks.
const HASH_LEN: usize = 8;

/// Why a function cannot be replaced, with nats-server's texts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AccountFunctionError {
    /// The token has arguments.
    #[error("invalid mapping destination: too many arguments passed to the function in {0}")]
    Arguments(String),
    /// The token names an account that does not exist in this place.
    #[error("invalid mapping destination: function is not available in this context in {0}")]
    Unavailable(String),
}

/// The accounts that the functions stand for in one place.
#[derive(Debug, Clone, Copy)]
pub struct AccountFunctions<'a> {
    own: &'a str,
    exporter: Option<&'a str>,
    remote: Option<&'a str>,
}

impl<'a> AccountFunctions<'a> {
    /// For the mappings and exports of the account `own`.
    #[must_use]
    pub const fn of(own: &'a str) -> Self {
        Self {
            own,
            exporter: None,
            remote: None,
        }
    }

    /// For an import, in which `{{account-hash-import()}}` is the exporter.
    #[must_use]
    pub const fn importing_from(mut self, exporter: &'a str) -> Self {
        self.exporter = Some(exporter);
        self
    }

    /// For the deny lists of a leaf node, in which `{{account-hash-leaf-remote()}}` is the hub's account.
    #[must_use]
    pub const fn linked_to(mut self, remote: &'a str) -> Self {
        self.remote = Some(remote);
        self
    }

    /// Replaces the account functions in `subject`, and leaves all other tokens.
    ///
    /// # Errors
    /// [`AccountFunctionError`].
    pub fn expand(&self, subject: &str) -> Result<String, AccountFunctionError> {
        let tokens = subject.split('.').map(|token| self.expand_token(token));
        Ok(tokens.collect::<Result<Vec<_>, _>>()?.join("."))
    }

    /// Expands each of `subjects` in place, up to the first error.
    ///
    /// # Errors
    /// [`AccountFunctionError`].
    pub fn expand_all<'s>(
        &self,
        subjects: impl IntoIterator<Item = &'s mut String>,
    ) -> Result<(), AccountFunctionError> {
        subjects
            .into_iter()
            .try_for_each(|subject| self.expand(subject).map(|expanded| *subject = expanded))
    }

    fn expand_token(&self, token: &str) -> Result<String, AccountFunctionError> {
        let call = token
            .strip_prefix("{{")
            .and_then(|call| call.strip_suffix("}}")?.trim().strip_suffix(')'));
        let (name, arguments) = call.and_then(|call| call.split_once('(')).unwrap_or_default();
        let account = match name.trim().to_ascii_lowercase().as_str() {
            "account-hash" => Some(self.own),
            "account-hash-import" => self.exporter,
            "account-hash-leaf-remote" => self.remote,
            _ => return Ok(token.to_owned()),
        };
        match account {
            _ if !arguments.trim().is_empty() => Err(AccountFunctionError::Arguments(token.to_owned())),
            None => Err(AccountFunctionError::Unavailable(token.to_owned())),
            // An old nats-server does not name its account. A deny list must then match any.
            Some("") => Ok("*".to_owned()),
            Some(account) => Ok(name_hash(account, HASH_LEN)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_replaced_where_their_account_is_known() {
        let [own, other] = ["A", "B"].map(|name| name_hash(name, HASH_LEN));
        let functions = AccountFunctions::of("A");
        assert_eq!(
            functions.expand("x.{{ Account-Hash( ) }}.{{wildcard(1)}}"),
            Ok(format!("x.{own}.{{{{wildcard(1)}}}}"))
        );
        assert_eq!(
            functions.importing_from("B").expand("{{account-hash-import()}}"),
            Ok(other.clone())
        );
        let remote = "{{account-hash-leaf-remote()}}";
        assert_eq!(functions.linked_to("B").expand(remote), Ok(other));
        assert_eq!(functions.linked_to("").expand(remote).as_deref(), Ok("*"));
        assert!(matches!(
            functions.expand(remote),
            Err(AccountFunctionError::Unavailable(_))
        ));
        assert!(matches!(
            functions.expand("{{account-hash(a)}}"),
            Err(AccountFunctionError::Arguments(_))
        ));
    }
}
