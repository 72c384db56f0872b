//! Subject transforms of imports, whose local subjects use placeholders such as `$1` for the exporter's wildcards.

use natterjack_subject::transform::Transform;

/// The number of the wildcard that a placeholder (`$2` or `{{wildcard(2)}}`) refers to, counted from 1.
fn placeholder_index(token: &str) -> Option<usize> {
    let digits = token.strip_prefix('$').or_else(|| {
        let call = token.strip_prefix("{{")?.strip_suffix("}}")?.trim();
        let (name, arguments) = call.split_once('(')?;
        let is_wildcard = name.trim().eq_ignore_ascii_case("wildcard");
        is_wildcard
            .then(|| arguments.strip_suffix(')'))
            .flatten()
            .map(str::trim)
    })?;
    digits.parse().ok()
}

/// Replaces the `*` wildcards of `subject` with `$1`, `$2`, ….
pub(super) fn with_placeholders(subject: &str) -> String {
    let mut count = 0;
    map_tokens(subject, |token| {
        if token != "*" {
            return token.to_owned();
        }
        count += 1;
        format!("${count}")
    })
}

/// Replaces the placeholders of `subject` with `*`.
pub(super) fn with_wildcards(subject: &str) -> String {
    map_tokens(subject, |token| match placeholder_index(token) {
        Some(_) => "*".to_owned(),
        None => token.to_owned(),
    })
}

fn map_tokens(subject: &str, token: impl FnMut(&str) -> String) -> String {
    subject.split('.').map(token).collect::<Vec<_>>().join(".")
}

/// Builds a reversible transform: `destination` must use every wildcard of `source`.
pub(super) fn reversible_transform(source: &str, destination: &str) -> Result<Transform, String> {
    let destination = with_placeholders(destination);
    let mut used = 0;
    for token in destination.split('.') {
        if placeholder_index(token).is_some() {
            used += 1;
        } else if token.starts_with("{{") {
            return Err(format!(
                "invalid mapping destination: the only mapping function allowed for import transforms is \
                 {{{{Wildcard()}}}} in {token}"
            ));
        }
    }
    let transform = Transform::new(source, &destination).map_err(|e| e.to_string())?;
    if used < source.split('.').filter(|token| *token == "*").count() {
        return Err(format!(
            "invalid mapping destination: not using all of the token wildcard(s) in {destination}"
        ));
    }
    Ok(transform)
}

/// Builds the inverse transform, from `local` to `subject`. `local` has a placeholder for each wildcard of `subject`.
pub(super) fn inverse_transform(subject: &str, local: &str) -> Option<Transform> {
    let local = with_placeholders(local);
    let indexes: Vec<usize> = local.split('.').filter_map(placeholder_index).collect();
    let mut wildcard = 0;
    let destination = map_tokens(subject, |token| {
        if token != "*" {
            return token.to_owned();
        }
        wildcard += 1;
        let at = indexes.iter().position(|index| *index == wildcard);
        format!("${}", at.map_or(0, |at| at + 1))
    });
    Transform::new(&with_wildcards(&local), &destination).ok()
}

/// Builds the transform from the requester's subject to the service's. As in nats-server, the placeholders of `local`
/// are substituted for the wildcards of `subject` in order.
pub(super) fn service_transform(subject: &str, local: &str) -> Option<Transform> {
    let local = with_placeholders(local);
    let mut indexes = local.split('.').filter_map(placeholder_index);
    let destination = map_tokens(subject, |token| match token {
        "*" => format!("${}", indexes.next().unwrap_or(0)),
        _ => token.to_owned(),
    });
    Transform::new(&with_wildcards(&local), &destination).ok()
}

/// The filter that matches exactly the subjects that both filters match.
pub(super) fn intersection(a: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let mut tokens: Vec<&[u8]> = Vec::new();
    let (mut left, mut right) = (natterjack_subject::tokens(a), natterjack_subject::tokens(b));
    loop {
        match (left.next(), right.next()) {
            (None, None) => return Some(tokens.join(&b'.')),
            (Some(b">"), Some(token)) => {
                tokens.push(token);
                tokens.extend(right);
                return Some(tokens.join(&b'.'));
            }
            (Some(token), Some(b">")) => {
                tokens.push(token);
                tokens.extend(left);
                return Some(tokens.join(&b'.'));
            }
            (Some(b"*"), Some(token)) | (Some(token), Some(b"*")) => tokens.push(token),
            (Some(one), Some(other)) if one == other => tokens.push(one),
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_and_wildcards_convert_both_ways() {
        assert_eq!(with_placeholders("a.*.b.*.>"), "a.$1.b.$2.>");
        assert_eq!(with_wildcards("a.$2.{{wildcard(1)}}.$x"), "a.*.*.$x");
        assert_eq!(placeholder_index("{{ Wildcard( 3 ) }}"), Some(3));
    }

    #[test]
    fn the_intersection_matches_what_both_filters_match() {
        for (a, b, expected) in [
            ("a.*", "*.b", Some("a.b")),
            (">", "a.*", Some("a.*")),
            ("a.>", "a.*.c", Some("a.*.c")),
            ("*.>", "a.>", Some("a.>")),
            ("a.>", "a", None),
            ("a.b", "a.c", None),
            ("a.*", "a.b.c", None),
        ] {
            for (a, b) in [(a, b), (b, a)] {
                let found = intersection(a.as_bytes(), b.as_bytes());
                assert_eq!(found.as_deref(), expected.map(str::as_bytes), "{a} {b}");
            }
        }
    }

    #[test]
    fn the_inverse_transform_undoes_the_forward_one() {
        let forward = reversible_transform("t.*.*.*", "u.$2.$3.$1").unwrap();
        let inverse = inverse_transform("t.*.*.*", "u.$2.$3.$1").unwrap();
        let mut random = || 0;
        let local = forward.apply(b"t.a.b.c", &mut random).unwrap();
        assert_eq!(local, b"u.b.c.a");
        assert_eq!(inverse.apply(&local, &mut random).unwrap(), b"t.a.b.c");
        // For services, nats-server applies the placeholders in the opposite direction.
        let service = service_transform("m.*.*.*", "mm.$2.$3.$1").unwrap();
        assert_eq!(service.apply(b"mm.a.b.c", &mut random).unwrap(), b"m.b.c.a");
    }
}
