//! The offloaded messages of a backup. The stream goes on meanwhile, and drops or rewrites the pieces that they are in.

use std::sync::Arc;

use natterjack_bucket::ColdReader;
use natterjack_store::{ColdSource, Message, Seq};
use natterjack_tier::Manifest;

use crate::stream::task::StreamContext;
use crate::tier::{self, TierLink};

/// Reads from the pieces that a stream had at one moment, and keeps it from deleting them.
#[derive(Debug)]
pub(crate) struct PinnedPieces {
    link: Arc<TierLink>,
    /// The hold; `None` once it has ended.
    manifest: Option<Arc<Manifest>>,
    reader: Arc<ColdReader>,
}

impl PinnedPieces {
    /// Returns `None` if the stream has no offloaded message.
    pub(crate) fn of(cx: &mut StreamContext) -> Option<Arc<Self>> {
        let store = cx.group.store();
        let has_stubs = store.first_local() > store.state().first_seq;
        let manifest = Arc::clone(cx.group.manifest().filter(|_| has_stubs)?);
        let (link, account) = (Arc::clone(cx.stream.tier.get()?), &cx.stream.account);
        let tier = tier::lookup(&*cx.outbox.host.jetstream()?, account, &manifest.tier).ok()?;
        let stream = Arc::downgrade(&cx.stream);
        let wake = Box::new(move || {
            drop(
                stream
                    .upgrade()
                    .inspect(|stream| stream.new_messages.notify_waiters()),
            )
        });
        let reader = ColdReader::new(tier, account, wake);
        reader.set_manifest(Arc::clone(&manifest));
        Some(Arc::new(Self {
            manifest: Some(link.shared.hold(&manifest)),
            link,
            reader,
        }))
    }
}

impl ColdSource for PinnedPieces {
    fn get(&self, seq: Seq) -> Option<Message> {
        self.reader.get(seq)
    }
}

impl Drop for PinnedPieces {
    fn drop(&mut self) {
        self.manifest = None;
        self.link.changes.send_replace(());
    }
}
