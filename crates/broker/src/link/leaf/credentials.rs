//! Reads the credentials file of a remote. Its path may have `~` and environment variables, as nsc prints it.

use std::io;

/// The text of the file at `path`.
pub(super) fn read(path: &str) -> io::Result<String> {
    natterjack_files::read_text(expand(path, |name| std::env::var(name).ok()))
}

/// Expands `~` and environment variables in `path`. Unset variables are left as written.
fn expand(path: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let mut parts = path.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = braced.unwrap_or_else(|| part.split_at(end.unwrap_or(part.len())));
        match variable(name) {
            Some(value) => expanded.extend([&value, rest]),
            None => expanded.extend(["$", part]),
        }
    }
    match expanded.strip_prefix('~').zip(variable("HOME")) {
        Some((rest, home)) => format!("{home}/{}", rest.trim_start_matches('/')),
        None => expanded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_and_variables_are_expanded() {
        let variable = |name: &str| ["HOME", "KEYS"].contains(&name).then(|| format!("/{name}"));
        for (path, expected) in [
            ("~/a.creds", "/HOME/a.creds"),
            ("$KEYS/a.creds", "/KEYS/a.creds"),
            ("${KEYS}2/é.creds", "/KEYS2/é.creds"),
            ("a/~/$SYS.creds$", "a/~/$SYS.creds$"),
            ("${KEYS", "${KEYS"),
        ] {
            assert_eq!(expand(path, variable), expected);
        }
    }
}
