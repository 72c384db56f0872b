//! A received message as it was published, whether it came from a subscription, a consumer or a direct get.

use std::borrow::Cow;

use anyhow::Context as _;
use natterjack_client::Message;
use natterjack_jsapi::{GoTime, headers};

use crate::jetstream::pull::{Metadata, parse_metadata};

#[derive(Debug)]
pub(crate) struct Received<'a> {
    pub(crate) subject: Cow<'a, str>,
    pub(crate) reply: Option<Cow<'a, str>>,
    pub(crate) headers: Vec<(&'a [u8], &'a [u8])>,
    /// The headers in wire format.
    pub(crate) header_block: Cow<'a, [u8]>,
    pub(crate) payload: &'a [u8],
    /// Set for a message from a stream.
    pub(crate) metadata: Option<Metadata>,
}

impl<'a> From<&'a Message> for Received<'a> {
    fn from(message: &'a Message) -> Self {
        Self {
            subject: message.subject(),
            reply: message.reply(),
            headers: message.headers().iter().collect(),
            header_block: message.headers().as_bytes().into(),
            payload: message.payload(),
            metadata: parse_metadata(message),
        }
    }
}

impl<'a> Received<'a> {
    /// The stored message in the reply to a direct get.
    pub(crate) fn from_direct_get(reply: &'a Message) -> anyhow::Result<Self> {
        let mut stored: Vec<_> = reply.headers().iter().collect();
        // The server appends its headers, so earlier ones of the same name belong to the message.
        let mut take = |name: &str| {
            let index = stored.iter().rposition(|(key, _)| *key == name.as_bytes());
            let index = index.with_context(|| format!("the reply to a direct get has no {name} header"))?;
            anyhow::Ok(String::from_utf8_lossy(stored.remove(index).1))
        };
        let subject = take(headers::SUBJECT)?;
        let metadata = Metadata {
            stream: take(headers::STREAM)?.into_owned(),
            stream_seq: take(headers::SEQUENCE)?.parse()?,
            time: GoTime::parse(&take(headers::TIME_STAMP)?).unwrap_or_default(),
            // This and the previous sequence are only in the replies of a batch.
            pending: take(headers::NUM_PENDING).map_or(0, |count| count.parse().unwrap_or(0)),
            ..Metadata::default()
        };
        drop(take(headers::LAST_SEQUENCE));
        let mut block = Vec::new();
        if !stored.is_empty() {
            block.extend(b"NATS/1.0\r\n");
            for &(name, value) in &stored {
                block.extend([name, b": ", value, b"\r\n"].concat());
            }
            block.extend(b"\r\n");
        }
        Ok(Self {
            subject,
            reply: None,
            headers: stored,
            header_block: block.into(),
            payload: reply.payload(),
            metadata: Some(metadata),
        })
    }
}
