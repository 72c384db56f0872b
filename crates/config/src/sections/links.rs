//! `exports` and `imports` of accounts: read when all accounts are known, then checked against each other.

use natterjack_auth::account::{Draft as Account, Export, Import, Kind, Latency, Links, Responses};
use natterjack_conf::{Kind as Type, Value};
use natterjack_jsapi::Nanos;
use natterjack_subject::transform::account::AccountFunctions;

use crate::loader::walk::Diagnostics;
use crate::options;
use crate::table::Section;
use crate::table::links::{Draft, EXPORT, IMPORT, parse_response_type};

/// Reads what the accounts of the block `accounts` export and import.
pub(crate) fn read(value: &Value, known: &[options::Account], f: &mut Diagnostics) -> Links {
    let mut accounts: Vec<Account> = known.iter().map(|account| Account::new(&account.name)).collect();
    for account in &mut accounts {
        let block = value.as_map().and_then(|map| map.get(&account.account));
        for (name, value) in block.and_then(Value::as_map).into_iter().flatten() {
            match name.to_lowercase().as_str() {
                "exports" => account.exports = exports(value, f),
                "imports" => account.imports = imports(value, f),
                _ => {}
            }
        }
        expand_functions(account).for_each(|error| f.error(value, error));
    }
    if !f.errors.is_empty() {
        return Links::default();
    }
    Links::check(&accounts).unwrap_or_else(|errors| {
        errors.iter().for_each(|error| f.error(value, error));
        Links::default()
    })
}

/// Replaces the account functions in the exports and imports of `account`, and returns the errors.
fn expand_functions(account: &mut Account) -> impl Iterator<Item = String> {
    let own = AccountFunctions::of(&account.account);
    let exports = account.exports.iter_mut().filter_map(move |export| {
        let error = own.expand_all([&mut export.subject]).err()?;
        Some(format!(
            "Error adding {} export {:?}: {error}",
            export.kind.name(),
            export.subject
        ))
    });
    let imports = account.imports.iter_mut().filter_map(move |import| {
        let subjects = [&mut import.subject, &mut import.prefix, &mut import.to];
        let error = own.importing_from(&import.account).expand_all(subjects).err()?;
        Some(format!(
            "Error adding {} import {:?}: {error}",
            import.kind.name(),
            import.subject
        ))
    });
    exports.chain(imports)
}

/// Reads a list of exports or imports with the keys of `section`. `plural` and `name` are used in errors.
fn entries<T: Default>(
    plural: &str,
    name: &str,
    section: &Section<Draft<T>>,
    value: &Value,
    f: &mut Diagnostics,
) -> Vec<(Draft<T>, Value)> {
    let Some(items) = value.as_list() else {
        let text = format!("{plural} should be an array, got {}", value.go_type());
        f.error(value, text);
        return Vec::new();
    };
    let mut list = Vec::new();
    for item in items {
        let Some(map) = item.as_map() else {
            let kind = item.go_type();
            f.error(
                item,
                format!("{name} Items should be a map with type entry, got {kind}"),
            );
            continue;
        };
        let mut fields: Vec<_> = map.iter().collect();
        fields.sort_by_key(|(_, value)| (value.at.line, value.at.column));
        let mut draft = Draft::default();
        for (name, value) in fields {
            if !section.read(name, value, &mut draft, f) {
                f.unknown(name, value);
            }
            if draft.is_invalid {
                break;
            }
        }
        if !draft.is_invalid {
            list.push((draft, item.clone()));
        }
    }
    list
}

fn exports(value: &Value, f: &mut Diagnostics) -> Vec<Export> {
    let mut exports = Vec::new();
    for (mut draft, _) in entries("Exports", "Export", &EXPORT, value, f) {
        if draft.kind == Some(Kind::Stream) && !draft.wrong_kind_errors.is_empty() {
            f.errors.push(draft.wrong_kind_errors.remove(0));
        } else if let Some(kind) = draft.kind {
            draft.value.kind = kind;
            exports.push(draft.value);
        }
    }
    exports
}

fn imports(value: &Value, f: &mut Diagnostics) -> Vec<Import> {
    let mut imports: Vec<Import> = Vec::new();
    for (mut draft, item) in entries("Imports", "Import", &IMPORT, value, f) {
        let Some(kind) = draft.kind else { continue };
        let mut import = draft.value;
        import.kind = kind;
        if kind == Kind::Stream {
            if !import.to.is_empty() && !import.prefix.is_empty() {
                let last = item.as_map().into_iter().flat_map(|map| map.values());
                let last = last.max_by_key(|value| (value.at.line, value.at.column));
                f.error(
                    last.unwrap_or(&item),
                    "Stream import can not have a 'prefix' and a 'to' property",
                );
                continue;
            }
        } else {
            if !draft.wrong_kind_errors.is_empty() {
                f.errors.push(draft.wrong_kind_errors.remove(0));
                continue;
            }
            import.prefix.clear();
            if import.to.is_empty() {
                import.to.clone_from(&import.subject);
            }
            let same = |other: &&Import| {
                other.kind == kind && other.to == import.to && other.account == import.account
            };
            if let Some(before) = imports.iter().find(same) {
                let text = format!(
                    "Duplicate service import subject {:?}, previously used in import for account {:?}, subject {:?}",
                    import.to, before.account, before.subject
                );
                f.error(&item, text);
                continue;
            }
        }
        imports.push(import);
    }
    imports
}

/// Reads the subject of an export.
pub(crate) fn export_subject(kind: Kind, value: &Value, draft: &mut Draft<Export>, f: &mut Diagnostics) {
    let name = kind.name();
    let Some(subject) = value.as_text() else {
        let text = format!("Expected {name} name to be string, got {}", value.go_type());
        return draft.refuse(value, text, f);
    };
    if let Some(other) = draft.kind {
        let text = format!("Detected {name} {subject:?} but already saw a {}", other.name());
        return draft.refuse(value, text, f);
    }
    draft.kind = Some(kind);
    subject.clone_into(&mut draft.value.subject);
}

/// Reads the accounts that may import an export.
pub(crate) fn accounts(value: &Value, draft: &mut Draft<Export>, f: &mut Diagnostics) {
    let Some(items) = value.as_list() else {
        f.mismatch(value, "[]interface {}");
        draft.is_invalid = true;
        return;
    };
    let names: Vec<_> = items.iter().filter_map(|item| f.text(item)).collect();
    draft.is_invalid |= names.len() < items.len();
    draft.value.accounts = names;
}

/// Reads the response type of a service.
pub(crate) fn responses(value: &Value) -> Result<Responses, String> {
    let text = value
        .as_text()
        .ok_or_else(|| format!("Expected response type to be string, got {}", value.go_type()))?;
    parse_response_type(text).ok_or_else(|| format!("Unknown response type: {text:?}"))
}

/// Reads the response threshold, in nanoseconds.
pub(crate) fn threshold(value: &Value) -> Result<u64, String> {
    let expected = "Expected response threshold to be a parseable time duration, got";
    let text = value
        .as_text()
        .ok_or_else(|| format!("{expected} {}", value.go_type()))?;
    let duration = Nanos::parse(text).map_err(|_| format!("{expected} {text:?}"))?;
    Ok(duration.as_u64())
}

/// Reads latency tracking: a subject, or a block with a subject and a sampling rate.
pub(crate) fn latency(value: &Value, f: &mut Diagnostics) -> Option<Latency> {
    let map = match &value.kind {
        Type::Text(subject) => return Some(Latency::new(subject.clone(), 100)),
        Type::Map(map) => map,
        _ => {
            let kind = value.go_type();
            f.error(
                value,
                format!("Expected latency entry to be a map/struct or string, got {kind}"),
            );
            return None;
        }
    };
    let sampling = match map.get("sampling") {
        None => 100,
        Some(value) => match sampling(value) {
            Ok(share) => share,
            Err(text) => {
                f.error(value, text);
                return None;
            }
        },
    };
    let Some(subject) = map.get("subject") else {
        f.error(value, "Latency subject required, but missing");
        return None;
    };
    let Some(text) = subject.as_text() else {
        let kind = subject.go_type();
        f.error(
            subject,
            format!("Expected latency subject to be a string, got {kind}"),
        );
        return None;
    };
    Some(Latency::new(text.to_owned(), sampling))
}

/// Reads a sampling percentage, or `headers` as 0.
fn sampling(value: &Value) -> Result<u8, String> {
    let share = match &value.kind {
        Type::Integer(n) => *n,
        Type::Text(text) if text.trim().eq_ignore_ascii_case("headers") => return Ok(0),
        Type::Text(text) => {
            let digits = text.strip_suffix('%').unwrap_or(text);
            digits.parse().map_err(|_| {
                format!("Failed to parse latency sample: strconv.Atoi: parsing {digits:?}: invalid syntax")
            })?
        }
        _ => {
            let kind = value.go_type();
            return Err(format!(
                "Expected latency sample to be a string or number, got {kind}"
            ));
        }
    };
    u8::try_from(share)
        .ok()
        .filter(|share| (1..=100).contains(share))
        .ok_or_else(|| "bad sampling percentage, should be 1-100".into())
}

/// Reads the account and subject of an import.
pub(crate) fn import_source(kind: Kind, value: &Value, draft: &mut Draft<Import>, f: &mut Diagnostics) {
    if let Some(other) = draft.kind {
        let text = format!("Detected {} but already saw a {}", kind.name(), other.name());
        return draft.refuse(value, text, f);
    }
    let Some(map) = value.as_map() else {
        let name = if kind == Kind::Stream { "Stream" } else { "Service" };
        let text = format!("{name} entry should be an account map, got {}", value.go_type());
        return draft.refuse(value, text, f);
    };
    for (name, value) in map {
        match name.to_lowercase().as_str() {
            "account" => draft.value.account = f.text(value).unwrap_or_default(),
            "subject" => draft.value.subject = f.text(value).unwrap_or_default(),
            _ => f.unknown(name, value),
        }
    }
    if draft.value.account.is_empty() || draft.value.subject.is_empty() {
        return draft.refuse(value, "Expect an account name and a subject", f);
    }
    draft.kind = Some(kind);
}
