//! Operator mode: operators issue account JWTs, and accounts issue user JWTs. [`Trust`] holds the operators and
//! accounts that a server trusts, and [`Trust::login`] authenticates a client. The caller supplies the current time.
//!
//! ```
//! use natterjack_auth::jwt::{Moment, Presented, Refusal, Trust};
//!
//! let trust = Trust::default();
//! let refused = trust.login(&Presented::default(), &Moment::at(0, &|_| None)).unwrap_err();
//! assert_eq!(refused, Refusal::NoToken);
//! ```

mod account;
pub mod callout;
mod check;
mod encode;
mod hours;
mod links;
mod login;
mod rules;
mod source;
mod template;
mod token;
mod trust;
mod user;

pub use account::{
    AccountClaims, CalloutClaims, ExportClaims, ImportClaims, JetStreamLimits, LatencyClaims, Limits, Scope,
    TraceClaims, WeightedSubject,
};
pub use encode::encode;
pub use links::Drafts;
pub use login::{Admission, Entry, Expiry, Moment, Presented, Refusal};
pub use rules::{RuleClaims, SubjectClaims};
pub use token::{Body, Claims, JwtError, decode, decode_any, extract_token, written_claims};
pub use trust::{OperatorClaims, Tenant, Trust};
pub use user::{Hours, ResponseClaims, UserClaims};

#[cfg(test)]
mod tests;
