//! Parses PEM files, and explains why a file has no block. Errors never include the content of a block.

use data_encoding::BASE64;
use rustls::pki_types::CertificateDer;

/// A block between `-----BEGIN …-----` and `-----END …-----`.
pub(super) struct Block {
    /// The label, such as `CERTIFICATE`.
    pub(super) kind: String,
    /// Whether the block is encrypted in the legacy `Proc-Type` format.
    pub(super) is_encrypted: bool,
    pub(super) der: Vec<u8>,
}

/// Characters per line of base64.
const LINE_LEN: usize = 64;

/// Encodes each of `certificates` as PEM.
pub fn encode_certificates(certificates: &[CertificateDer<'_>]) -> Vec<String> {
    let text = |der: &CertificateDer<'_>| {
        let encoded = BASE64.encode(der);
        let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
        for line in encoded.as_bytes().chunks(LINE_LEN) {
            text.push_str(&String::from_utf8_lossy(line));
            text.push('\n');
        }
        text + "-----END CERTIFICATE-----\n"
    };
    certificates.iter().map(text).collect()
}

fn marker<'a>(line: &'a str, word: &str) -> Option<&'a str> {
    line.strip_prefix("-----")?
        .strip_prefix(word)?
        .strip_suffix("-----")
        .map(str::trim_ascii)
}

/// The text between blocks may have any encoding. A chain that was joined from several files has the byte-order mark
/// of each.
fn text(file: &[u8]) -> String {
    natterjack_text::decode_lossy(file).replace('\u{feff}', "")
}

/// All complete blocks of a file.
pub(super) fn blocks(file: &[u8]) -> Vec<Block> {
    let text = text(file);
    let mut blocks = Vec::new();
    let mut open: Option<(Block, String)> = None;
    for line in text.lines().map(str::trim_ascii) {
        if let Some(kind) = marker(line, "BEGIN ") {
            let block = Block {
                kind: kind.to_owned(),
                is_encrypted: false,
                der: Vec::new(),
            };
            open = Some((block, String::new()));
        } else if marker(line, "END ").is_some() {
            let Some((mut block, body)) = open.take() else {
                continue;
            };
            if let Ok(der) = BASE64.decode(body.as_bytes()) {
                block.der = der;
                blocks.push(block);
            }
        } else if let Some((block, body)) = &mut open {
            if line.contains(':') {
                block.is_encrypted |= line.starts_with("Proc-Type") && line.ends_with("ENCRYPTED");
            } else {
                body.push_str(line);
            }
        }
    }
    blocks
}

/// Whether `file` has a truncated or corrupt block.
pub fn is_incomplete(file: &[u8]) -> bool {
    let text = text(file);
    let begun = text
        .lines()
        .filter(|line| line.trim_ascii().starts_with("-----BEGIN"));
    begun.count() != blocks(file).len()
}

/// Explains why `path` holds no PEM block; usually the file has another format.
pub(super) fn explain_missing_block(path: &str, file: &[u8]) -> String {
    match file {
        [] => format!("{path} is empty"),
        // An ASN.1 sequence.
        [0x30, ..] if !file.is_ascii() => {
            format!("{path} is in DER form: `openssl` writes PEM with `-inform der -in {path} -out NEW.pem`")
        }
        _ => format!("{path} has no complete block that begins with -----BEGIN"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_read_as_tools_write_them() {
        let text = b"Bag Attributes\n    friendlyName: x\n-----BEGIN A B-----\r\nAAEC\r\nAw==\r\n-----END A B-----\n\
            -----BEGIN CUT-----\nAAEC\n-----BEGIN KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES,00\n\nAAEC\n-----END KEY-----\n\
            -----BEGIN BAD-----\n!!\n-----END BAD-----\n";
        let read: Vec<_> = blocks(text)
            .into_iter()
            .map(|block| (block.kind, block.is_encrypted, block.der))
            .collect();
        let wanted = [
            ("A B".to_owned(), false, vec![0, 1, 2, 3]),
            ("KEY".to_owned(), true, vec![0, 1, 2]),
        ];
        assert_eq!(read, wanted);
        assert!(explain_missing_block("x", &[0x30, 0x77, 0x82]).contains("DER"));
    }

    #[test]
    fn byte_order_marks_hide_no_block() {
        let chain = "\u{feff}-----BEGIN A-----\r\nAAEC\r\n-----END A-----\r\n".repeat(2);
        let utf16: Vec<u8> = chain.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [chain.as_bytes(), &utf16] {
            assert_eq!((blocks(file).len(), is_incomplete(file)), (2, false));
        }
    }
}
