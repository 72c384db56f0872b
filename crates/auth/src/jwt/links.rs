//! Exports and imports from account JWTs. An import that is not allowed is skipped and reported; its account stays
//! usable.

use std::collections::BTreeMap;

use natterjack_subject::is_subset;

use super::account::{Activation, ExportClaims, ImportClaims, is_revoked};
use super::token::{Claims, decode};
use super::trust::{Tenant, Trust};
use crate::account::{Draft, Export, Import, Kind, Latency, Responses};

/// The exports and imports of all accounts, ready for [`Links`](crate::account::Links).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Drafts {
    /// One for each account.
    pub drafts: Vec<Draft>,
    /// A log line for each skipped import.
    pub refused: Vec<String>,
    /// Unix time at which the next activation token expires.
    pub changes_s: Option<i64>,
}

/// The subject of a private export, and the Unix time at which its activation expires.
type ActivatedExport<'a> = (&'a str, i64);

/// Services that the system account exports unless its JWT has an export that covers them. The fourth token is the importer's key.
const SYSTEM_EXPORTS: [&str; 2] = ["$SYS.REQ.ACCOUNT.*.CONNZ", "$SYS.REQ.ACCOUNT.*.STATZ"];

fn add_system_exports(exports: &mut Vec<Export>) {
    for subject in SYSTEM_EXPORTS {
        let covers =
            |own: &Export| own.kind == Kind::Service && is_subset(subject.as_bytes(), own.subject.as_bytes());
        if !exports.iter().any(covers) {
            exports.push(Export {
                token_position: 4,
                responses: Responses::Stream,
                ..Export::service(subject)
            });
        }
    }
}

fn export(claims: &ExportClaims, owner: &str) -> Option<Export> {
    let latency = claims.latency.as_ref();
    Some(Export {
        kind: claims.kind?,
        subject: claims.subject.clone(),
        // An empty list would make the export public.
        accounts: if claims.needs_token {
            vec![owner.to_owned()]
        } else {
            Vec::new()
        },
        token_position: claims.token_position,
        responses: claims.responses.unwrap_or_default(),
        threshold_ns: u64::try_from(claims.threshold_ns).unwrap_or(0),
        latency: latency.map(|latency| Latency::new(latency.results.clone(), latency.sampling)),
        allow_trace: claims.allow_trace,
    })
}

fn import(claims: &ImportClaims) -> Option<Import> {
    let kind = claims.kind?;
    let mut import = Import {
        kind,
        account: claims.account.clone(),
        subject: claims.exported_subject().to_owned(),
        to: claims.local_subject.clone(),
        share: claims.share,
        allow_trace: claims.allow_trace,
        ..Import::default()
    };
    if import.to.is_empty() {
        match kind {
            Kind::Stream => import.prefix.clone_from(&claims.to),
            Kind::Service => import.to.clone_from(&claims.subject),
        }
    }
    Some(import)
}

/// Verifies the activation token of `import` for `importer`. Returns its expiry as a Unix time, or 0 if it never
/// expires.
fn verify_activation(
    exporter: &Tenant,
    export: &ExportClaims,
    import: &ImportClaims,
    importer: &str,
    now_s: i64,
) -> Option<i64> {
    let token: Claims<Activation> = decode(&import.token).ok()?;
    let account = &exporter.claims.subject;
    let is_from_exporter = token.issuer == *account || token.body.issuer_account == *account;
    let covers = is_subset(
        import.exported_subject().as_bytes(),
        token.body.subject.as_bytes(),
    );
    let is_valid = is_from_exporter
        && (token.issuer == *account || exporter.has_issuer(&token.issuer))
        && token.subject == importer
        && token.body.kind == import.kind
        && covers
        && token.is_valid_at(now_s)
        && !is_revoked(&export.revocations, importer, token.issued_s);
    is_valid.then_some(token.expires_s)
}

impl Trust {
    /// Lists the exports and imports of all accounts at the Unix time `now_s`.
    #[must_use]
    pub fn drafts(&self, now_s: i64) -> Drafts {
        let mut all = Drafts::default();
        let mut drafts: BTreeMap<&str, Draft> = BTreeMap::new();
        for (key, tenant) in &self.tenants {
            let exports = tenant.claims.body.exports.iter();
            let mut draft = Draft::new(key);
            draft.exports = exports.filter_map(|claims| export(claims, key)).collect();
            if *key == self.system_account {
                add_system_exports(&mut draft.exports);
            }
            drafts.insert(key, draft);
        }
        for (key, tenant) in &self.tenants {
            for claims in &tenant.claims.body.imports {
                let (import, activated) = match self.import(key, claims, now_s) {
                    Ok(found) => found,
                    Err(reason) => {
                        all.refused.push(reason);
                        continue;
                    }
                };
                if let Some((activated, expires_s)) = activated {
                    let exporter = drafts.get_mut(claims.account.as_str());
                    let exports = exporter.into_iter().flat_map(|draft| &mut draft.exports);
                    exports
                        .filter(|export| export.kind == import.kind && export.subject == activated)
                        .for_each(|export| export.accounts.push(key.clone()));
                    let end = Some(expires_s).filter(|end| *end > 0);
                    all.changes_s = all.changes_s.into_iter().chain(end).min();
                }
                drafts.entry(key).or_default().imports.push(import);
            }
        }
        all.drafts = drafts.into_values().collect();
        all
    }

    /// Whether all accounts that `tenant` imports from are known, and its activation tokens are valid at `now_s`.
    #[must_use]
    pub fn has_all_imports(&self, tenant: &Tenant, now_s: i64) -> bool {
        let mut imports = tenant.claims.body.imports.iter();
        imports.all(|claims| self.import(&tenant.claims.subject, claims, now_s).is_ok())
    }

    /// Resolves an import of the account `key`. For a private export, also returns the export's subject and the
    /// activation's expiry.
    fn import(
        &self,
        key: &str,
        claims: &ImportClaims,
        now_s: i64,
    ) -> Result<(Import, Option<ActivatedExport<'_>>), String> {
        let (account, subject) = (&claims.account, &claims.subject);
        let name = claims.kind.unwrap_or_default().name();
        let Some(exporter) = self.tenant(account) else {
            return Err(format!(
                "Can't locate account [{account}] for import of [{subject}] {name} (err=account missing)"
            ));
        };
        let refused = || {
            format!(
                "Error adding {name} import {subject:?} from account {account} to account {key}: {name} import not \
                 authorized"
            )
        };
        let import = import(claims).ok_or_else(refused)?;
        let exports = exporter.claims.body.exports.iter();
        let mut covering = exports.filter(|export| {
            export.kind == claims.kind && is_subset(import.subject.as_bytes(), export.subject.as_bytes())
        });
        let same = covering.clone().find(|export| export.subject == import.subject);
        let export = same.or_else(|| covering.next());
        // An export with a token position needs no activation.
        let Some(export) = export.filter(|export| export.needs_token && export.token_position == 0) else {
            return Ok((import, None));
        };
        let end = verify_activation(exporter, export, claims, key, now_s).ok_or_else(refused)?;
        Ok((import, Some((&export.subject, end))))
    }
}
