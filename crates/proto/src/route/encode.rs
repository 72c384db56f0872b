//! Encodes server-to-server operations into the caller's buffer.

use crate::encode::{CRLF, number};

/// The origin of an operation, which determines its verb and the arguments before the subject. The account is omitted
/// on a route dedicated to one account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender<'a> {
    /// On a route: clients of this server.
    Clients(Option<&'a [u8]>),
    /// On a route: a leaf node of this server, named by its cluster.
    LeafNode {
        /// Name of the leaf node's cluster.
        cluster: &'a [u8],
        /// The account.
        account: Option<&'a [u8]>,
    },
    /// On a leaf connection, in either direction.
    Leaf,
}

impl Sender<'_> {
    /// Appends `R` or `L`, followed by the rest of the verb.
    fn verb(self, out: &mut Vec<u8>, rest: &[u8]) {
        out.push(if matches!(self, Self::Clients(_)) {
            b'R'
        } else {
            b'L'
        });
        out.extend_from_slice(rest);
    }

    /// Appends the origin cluster and the account, where present.
    fn scope(self, out: &mut Vec<u8>) {
        let (cluster, account) = match self {
            Self::Clients(account) => (None, account),
            Self::LeafNode { cluster, account } => (Some(cluster), account),
            Self::Leaf => (None, None),
        };
        for name in [cluster, account].into_iter().flatten() {
            out.extend_from_slice(name);
            out.push(b' ');
        }
    }
}

/// Appends `RS+ [account] subject [queue weight]`, or `LS+` where leaf nodes take part.
pub fn sub(out: &mut Vec<u8>, sender: Sender<'_>, subject: &[u8], queue: Option<(&[u8], usize)>) {
    sender.verb(out, b"S+ ");
    sender.scope(out);
    out.extend_from_slice(subject);
    if let Some((queue, weight)) = queue {
        out.push(b' ');
        out.extend_from_slice(queue);
        out.push(b' ');
        number(out, weight);
    }
    out.extend_from_slice(CRLF);
}

/// Appends `RS- [account] subject [queue]`, or `LS-` where leaf nodes take part.
pub fn unsub(out: &mut Vec<u8>, sender: Sender<'_>, subject: &[u8], queue: Option<&[u8]>) {
    sender.verb(out, b"S- ");
    sender.scope(out);
    out.extend_from_slice(subject);
    if let Some(queue) = queue {
        out.push(b' ');
        out.extend_from_slice(queue);
    }
    out.extend_from_slice(CRLF);
}

/// Appends a message's control line: `RMSG` or `LMSG`, or `HMSG` if it has headers. `queues` lists the queue groups,
/// each followed by a space, to which the receiving server delivers.
pub fn message_head(
    out: &mut Vec<u8>,
    sender: Sender<'_>,
    subject: &[u8],
    reply: Option<&[u8]>,
    queues: &[u8],
    headers_len: Option<usize>,
    total: usize,
) {
    // An `LMSG` on a route always includes the header size.
    let headers_len = match sender {
        Sender::LeafNode { .. } => Some(headers_len.unwrap_or(0)),
        Sender::Clients(_) | Sender::Leaf => headers_len,
    };
    match sender {
        Sender::Clients(_) | Sender::Leaf if headers_len.is_some() => out.extend_from_slice(b"HMSG "),
        _ => sender.verb(out, b"MSG "),
    }
    sender.scope(out);
    out.extend_from_slice(subject);
    out.push(b' ');
    match (reply, queues.is_empty()) {
        (Some(_), false) => out.extend_from_slice(b"+ "),
        (None, false) => out.extend_from_slice(b"| "),
        _ => {}
    }
    if let Some(reply) = reply {
        out.extend_from_slice(reply);
        out.push(b' ');
    }
    out.extend_from_slice(queues);
    if let Some(headers) = headers_len {
        number(out, headers);
        out.push(b' ');
    }
    number(out, total);
    out.extend_from_slice(CRLF);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn leaf_nodes_have_lines_of_their_own() {
        let via_leaf = Sender::LeafNode {
            cluster: b"EDGE",
            account: Some(b"A"),
        };
        assert_eq!(
            written(|out| sub(out, Sender::Leaf, b"a.*", Some((b"w", 2)))),
            "LS+ a.* w 2\r\n"
        );
        assert_eq!(
            written(|out| sub(out, via_leaf, b"a.*", None)),
            "LS+ EDGE A a.*\r\n"
        );
        assert_eq!(
            written(|out| unsub(out, Sender::Leaf, b"a.*", Some(b"w"))),
            "LS- a.* w\r\n"
        );
        let head =
            |sender, headers| written(|out| message_head(out, sender, b"a", Some(b"r"), b"w ", headers, 9));
        assert_eq!(head(Sender::Leaf, None), "LMSG a + r w 9\r\n");
        assert_eq!(head(Sender::Leaf, Some(5)), "HMSG a + r w 5 9\r\n");
        assert_eq!(head(via_leaf, None), "LMSG EDGE A a + r w 0 9\r\n");
        assert_eq!(head(via_leaf, Some(5)), "LMSG EDGE A a + r w 5 9\r\n");
    }
}
