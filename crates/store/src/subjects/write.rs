//! Writes a run: sorted entries in blocks, then the footer.

use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::Arc;

use super::block::{BlockWriter, LayerEntry};
use super::bloom::{Bloom, fingerprint_of};
use super::footer::{self, FOOTER_AAD, Footer};
use super::run::{BLOCK_BYTES, Fence, Run, RunFile, RunFolder};
use crate::crypto::{FILE_KEY_BYTES, Sealer};
use crate::disk::{DiskFile, write_behind};

/// Size of writes, bytes.
const WRITE_BYTES: usize = 256 * 1024;

/// A run that is being written.
#[derive(Debug)]
pub(super) struct RunWriter {
    folder: RunFolder,
    number: u64,
    file: Arc<dyn DiskFile>,
    key: [u8; FILE_KEY_BYTES],
    sealer: Option<Sealer>,
    footer: Footer,
    block: BlockWriter,
    out: Vec<u8>,
    /// Bytes written so far, without `out`.
    len: u64,
    /// First text of the current block.
    first: Vec<u8>,
}

impl RunWriter {
    /// Begins a run of at most `subjects` entries.
    pub(super) fn new(folder: &RunFolder, subjects: usize) -> io::Result<Self> {
        let number = folder.next_number();
        let (key, sealer) = footer::new_file_key(folder, number)?;
        Ok(Self {
            folder: folder.clone(),
            number,
            file: folder.disk.open(&folder.path(number))?,
            key,
            sealer,
            footer: Footer {
                texts: Vec::new(),
                fences: Vec::new(),
                bloom: Bloom::new(subjects),
                entries: 0,
                delta: 0,
                blocks_end: 0,
            },
            block: BlockWriter::default(),
            out: Vec::new(),
            len: 0,
            first: Vec::new(),
        })
    }

    /// Adds an entry; texts must ascend.
    pub(super) fn push(&mut self, text: &[u8], entry: &LayerEntry, history: &[u8]) -> io::Result<()> {
        if self.block.len() == 0 {
            self.first.clear();
            self.first.extend_from_slice(text);
        }
        self.block.push(text, entry, history);
        self.footer.bloom.insert(fingerprint_of(text));
        self.footer.entries += 1;
        if self.block.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        Ok(())
    }

    fn end_block(&mut self) -> io::Result<()> {
        let footer = &mut self.footer;
        let at = self.len + self.out.len() as u64;
        footer.fences.push(Fence {
            text_at: footer.texts.len(),
            at,
            delta_before: footer.delta,
        });
        footer.texts.extend_from_slice(&self.first);
        footer.delta += self.block.delta;
        match &self.sealer {
            None => self.block.finish(self.number ^ at, &mut self.out),
            Some(sealer) => {
                let mut block = Vec::new();
                self.block.finish(self.number ^ at, &mut block);
                sealer.seal(&at.to_le_bytes(), &block, &mut self.out)?;
            }
        }
        if self.out.len() >= WRITE_BYTES {
            self.write()?;
        }
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        write_behind(self.file.as_ref(), &mut [IoSlice::new(&self.out)], self.len)?;
        self.len += self.out.len() as u64;
        self.out.clear();
        Ok(())
    }

    /// Completes the run without a sync.
    pub(super) fn finish(mut self) -> io::Result<Run> {
        if self.block.len() > 0 {
            self.end_block()?;
        }
        self.footer.blocks_end = self.len + self.out.len() as u64;
        let content = self.footer.encode();
        let stored = match &self.sealer {
            None => content,
            Some(sealer) => {
                let mut sealed = Vec::new();
                sealer.seal(FOOTER_AAD, &content, &mut sealed)?;
                sealed
            }
        };
        let (trailer, checksum) =
            footer::encode_trailer(self.number, self.footer.blocks_end, &stored, self.key);
        self.out.extend_from_slice(&stored);
        self.out.extend_from_slice(&trailer);
        self.write()?;
        self.footer.texts.shrink_to_fit();
        self.footer.fences.shrink_to_fit();
        let file_info = RunFile {
            number: self.number,
            file: self.file,
            sealer: self.sealer,
            len: self.len,
            checksum,
            durable: false,
        };
        Ok(Run::new(&self.folder, file_info, self.footer))
    }

    /// Path of the file.
    pub(super) fn path(&self) -> PathBuf {
        self.folder.path(self.number)
    }
}
