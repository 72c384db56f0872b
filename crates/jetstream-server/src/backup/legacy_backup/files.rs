//! The files of a legacy backup, one after another in a staging file, and the stream that they hold.
//!
//! Unlike an import, a restore cannot report what it skips, so any damage is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use natterjack_formats::filestore::{Block, Checksums, ConsumerMeta, ConsumerState, Index, Message};

use super::ConvertError;
use crate::backup::staging::StagingFile;
use crate::migration::NatsStoreError;
use crate::migration::messages::{Step, is_routable, walk};

const INDEX: &str = "msgs/index.db";

/// A file's offset in the staging file, and its size.
type Extent = (u64, usize);

/// All files are added before the first is read.
pub(super) struct Files {
    staging: StagingFile,
    end: u64,
    blocks: BTreeMap<u32, Extent>,
    others: BTreeMap<PathBuf, Extent>,
}

fn block_number(name: &Path) -> Option<u32> {
    let name = name.strip_prefix("msgs").ok()?.to_str()?;
    name.strip_suffix(".blk")?.parse().ok()
}

impl Files {
    pub(super) const fn new(staging: StagingFile) -> Self {
        Self {
            staging,
            end: 0,
            blocks: BTreeMap::new(),
            others: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, name: PathBuf, content: &[u8]) -> io::Result<()> {
        let extent = (self.end, content.len());
        match block_number(&name) {
            Some(number) => self.blocks.insert(number, extent),
            None if name.starts_with("msgs") && name != Path::new(INDEX) => return Ok(()),
            None => self.others.insert(name, extent),
        };
        self.end += content.len() as u64;
        self.staging.write_all(content)
    }

    fn read_at(&mut self, (offset, size): Extent) -> io::Result<Vec<u8>> {
        let mut content = vec![0; size];
        self.staging.seek(offset)?;
        self.staging.read_exact(&mut content).map(|()| content)
    }

    fn read_optional(&mut self, name: &Path) -> io::Result<Option<Vec<u8>>> {
        let extent = self.others.get(name).copied();
        extent.map(|extent| self.read_at(extent)).transpose()
    }

    pub(super) fn read(&mut self, folder: &Path, name: &'static str) -> Result<Vec<u8>, NatsStoreError> {
        let content = self.read_optional(&folder.join(name))?;
        content.ok_or_else(|| NatsStoreError::File {
            name,
            error: io::ErrorKind::NotFound.into(),
        })
    }

    fn block(&mut self, stream: &str, number: u32, extent: Extent) -> Result<Block, ConvertError> {
        Block::open(stream, number, self.read_at(extent)?)
            .map_err(|why| ConvertError::DamagedMessages(format!("{number}.blk cannot be read: {why}")))
    }

    /// Passes the messages to `each`, and returns the stream's last sequence.
    pub(super) fn messages(
        &mut self,
        stream: &str,
        mut each: impl FnMut(&Message<'_>) -> io::Result<()>,
    ) -> Result<u64, ConvertError> {
        let blocks = std::mem::take(&mut self.blocks);
        let numbers = Vec::from_iter(blocks.keys().copied());
        let index = self.read_optional(Path::new(INDEX))?;
        let index = index.and_then(|file| Index::read(stream, &file, None));
        let open = |number| self.block(stream, number, blocks[&number]).map(Some);
        let visit = |step: Step<'_>| match step {
            Step::Message(message) => Ok(each(&message)?),
            Step::Damaged { first, .. } => Err(ConvertError::DamagedMessages(format!(
                "message {first} is damaged"
            ))),
            Step::BlockEnd => Ok(()),
        };
        Ok(walk(&numbers, index, is_routable, open, visit)?.last_seq())
    }

    pub(super) fn consumer_names(&self) -> BTreeSet<String> {
        let name = |path: &PathBuf| {
            Some(
                path.parent()?
                    .strip_prefix("obs")
                    .ok()?
                    .to_string_lossy()
                    .into_owned(),
            )
        };
        let names = self.others.keys().filter_map(name);
        names.filter(|name| !name.is_empty()).collect()
    }

    pub(super) fn consumer(
        &mut self,
        stream: &str,
        name: &str,
    ) -> Result<(ConsumerMeta, ConsumerState), NatsStoreError> {
        let folder = Path::new("obs").join(name);
        let (meta, sum) = (self.read(&folder, "meta.inf")?, self.read(&folder, "meta.sum")?);
        if Checksums::of_consumer(stream, name).written(&meta).as_bytes() != sum {
            return Err(NatsStoreError::Damaged("meta.inf"));
        }
        let meta = ConsumerMeta::read(&meta).map_err(NatsStoreError::InvalidMeta)?;
        // An unused consumer may have no state.
        let state = match self.read_optional(&folder.join("o.dat"))? {
            Some(file) if !file.is_empty() => ConsumerState::read(&file),
            _ => Some(ConsumerState::default()),
        };
        Ok((meta, state.ok_or(NatsStoreError::Damaged("o.dat"))?))
    }
}
