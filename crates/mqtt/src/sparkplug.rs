//! The topics of Sparkplug B.

/// The topic prefix `spBv1.0/` as a subject.
const NAMESPACE: &[u8] = b"spBv1//0.";
/// Prefix that turns the subject of a birth message into that of its certificate.
pub const CERTIFICATES: &[u8] = b"$sparkplug.certificates.";

/// The message type in `spBv1.0/<group>/<type>/<node>[/<device>]`.
fn message_type(subject: &[u8]) -> Option<&[u8]> {
    let mut levels = natterjack_subject::tokens(subject.strip_prefix(NAMESPACE)?);
    let kind = levels.nth(1)?;
    matches!(levels.count(), 1 | 2).then_some(kind)
}

/// Whether `subject` is that of an NBIRTH or DBIRTH message.
pub fn is_birth(subject: &[u8]) -> bool {
    matches!(message_type(subject), Some(b"NBIRTH" | b"DBIRTH"))
}

/// Whether `subject` is that of an NDEATH or DDEATH message.
pub fn is_death(subject: &[u8]) -> bool {
    matches!(message_type(subject), Some(b"NDEATH" | b"DDEATH"))
}

/// The subject of the birth message, if `subject` is that of a certificate.
pub fn birth_of(subject: &[u8]) -> Option<&[u8]> {
    subject.strip_prefix(CERTIFICATES).filter(|birth| is_birth(birth))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn births_name_a_node_and_at_most_a_device() {
        assert!(is_birth(b"spBv1//0.g.NBIRTH.n") && is_birth(b"spBv1//0.g.DBIRTH.n.d"));
        for other in ["g.NBIRTH", "g.DBIRTH.n.d.e", "g.NDATA.n", "NBIRTH.g.n"] {
            assert!(!is_birth(&[NAMESPACE, other.as_bytes()].concat()), "{other}");
        }
    }
}
