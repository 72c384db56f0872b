//! Finds functions that take a tuple instead of separate parameters or a struct. Works on the text of signatures.

/// A function with such a parameter.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Packed<'a> {
    /// Line of the parameter, from 1.
    pub(super) line: usize,
    pub(super) function: &'a str,
}

/// All such parameters in `code`, which has no comments and strings.
pub(super) fn packed(code: &str) -> Vec<Packed<'_>> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("fn ") {
        let is_word = code[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
        let rest = &code[at + 3..];
        let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
        let (function, rest) = rest.split_at(end.unwrap_or(rest.len()));
        let Some(list) = parameters(rest).filter(|_| !is_word && !function.is_empty()) else {
            continue;
        };
        for parameter in pieces(list, ',') {
            if pieces(parameter, ':').nth(1).is_some_and(is_tuple) {
                let start = parameter.trim_start().as_ptr().addr() - code.as_ptr().addr();
                let line = 1 + code[..start].matches('\n').count();
                found.push(Packed { line, function });
            }
        }
    }
    found
}

/// The list in parentheses that follows a function's name and its generics.
fn parameters(rest: &str) -> Option<&str> {
    let open = match rest.strip_prefix('<') {
        None => 0,
        Some(generics) => 2 + pieces(generics, '>').next()?.len(),
    };
    let list = rest.get(open..)?.strip_prefix('(')?;
    pieces(list, ')').next()
}

/// `text` cut at each `mark` that stands in no brackets.
fn pieces(text: &str, mark: char) -> impl Iterator<Item = &str> {
    let (mut depth, mut before) = (0, ' ');
    text.split(move |c: char| {
        let is_arrow = c == '>' && matches!(before, '-' | '=');
        let is_cut = depth == 0 && c == mark && !is_arrow;
        before = c;
        match c {
            _ if is_cut || is_arrow => {}
            '(' | '[' | '{' | '<' => depth += 1,
            ')' | ']' | '}' | '>' => depth -= 1,
            _ => {}
        }
        is_cut
    })
}

/// Whether a type is a tuple of several, or a reference to one.
fn is_tuple(kind: &str) -> bool {
    let kind = kind.trim_start().trim_start_matches('&').trim_start();
    let kind = kind.strip_prefix("mut ").unwrap_or(kind);
    let inner = kind.strip_prefix('(').and_then(|inner| pieces(inner, ')').next());
    inner.is_some_and(|inner| pieces(inner, ',').count() > 1)
}
