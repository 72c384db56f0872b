//! Compares a client's password with the configured one in constant time. Recognises bcrypt hashes by their prefix.

/// Prefixes of bcrypt hashes.
const BCRYPT: [&str; 4] = ["$2a$", "$2b$", "$2x$", "$2y$"];

/// Whether a configured secret is a bcrypt hash.
#[must_use]
pub fn is_bcrypt(configured: &str) -> bool {
    BCRYPT.iter().any(|prefix| configured.starts_with(prefix))
}

/// Whether `presented` matches `configured`, which is a plain-text secret or a bcrypt hash.
#[must_use]
pub fn matches(configured: &str, presented: &str) -> bool {
    if is_bcrypt(configured) {
        return bcrypt::verify(presented, configured).unwrap_or(false);
    }
    let (a, b) = (configured.as_bytes(), presented.as_bytes());
    // The length is not secret. Compare every byte, so that timing does not reveal where they differ.
    let mut differing = u8::from(a.len() != b.len());
    for (n, byte) in b.iter().enumerate() {
        differing |= byte ^ a.get(n).copied().unwrap_or(0);
    }
    differing == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_and_hashed() {
        assert!(matches("s3cret", "s3cret") && !matches("s3cret", "s3cre") && !matches("s3cret", "s3cretx"));
        assert!(!matches("", "x") && matches("", ""));
        let hash = bcrypt::hash("pw", 4).unwrap();
        assert!(is_bcrypt(&hash) && matches(&hash, "pw") && !matches(&hash, "px"));
        assert!(!matches("$2a$nonsense", "$2a$nonsense"));
    }
}
