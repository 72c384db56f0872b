//! The index of a sealed segment: offsets by slot, and the slots of each subject. Written once, verified when opened,
//! then read from its mapping. Records always take precedence.

pub(crate) mod collector;
pub(crate) mod postings;
mod ranks;
pub(super) mod record_meta;
mod rows;
pub(crate) mod sizes;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use self::rows::Rows;
use self::sizes::RecordSizes;
use super::lazy::FileBytes;
use super::map::{self, has_faults};
use super::packed::Packed;
use super::pool::SegmentContext;
use crate::codec::{self, Decoder};
use crate::crypto::{self, Vault};
use crate::ids::Seq;
use collector::SubjectTable;
use postings::Postings;
use record_meta::{RecordMeta, RecordMetas};

/// Maximum number of on-demand indexes that are loaded at a time.
const OPEN_MAX: usize = 16;
/// First bytes of an index file.
const MAGIC: [u8; 8] = *b"NJSIDX03";
/// Magics of earlier versions, which differ from the current one in at least two bits.
const OLD_MAGICS: [[u8; 8]; 2] = [*b"NJSIDX01", *b"NJSIDX02"];

/// Content of the file.
#[derive(Debug)]
pub(super) struct Content {
    rows: Rows,
    offsets: Bytes,
    metas: RecordMetas,
    postings: Arc<Postings>,
    sizes: Option<RecordSizes>,
}

/// Location of the content.
#[derive(Debug)]
enum ContentLocation {
    /// Mapped, or permanently in memory.
    Open { content: Content, file: Bytes },
    /// Encrypted or not permanently mapped: loaded on demand, and evicted when others are needed or memory is short.
    OnDemand {
        file: FileBytes,
        pool: Arc<SegmentContext>,
        path: PathBuf,
        open: Arc<Slot>,
    },
    /// Derived from the segment's listing, which also holds it while it is loaded.
    Packed(Arc<Packed>),
}

/// Loaded content of one on-demand index.
type Slot = Mutex<Option<Arc<Content>>>;

/// The loaded on-demand indexes of all streams, oldest first.
#[derive(Debug, Default)]
pub(super) struct OpenIndexes(Mutex<VecDeque<Weak<Slot>>>);

impl OpenIndexes {
    /// Records that `slot` was loaded, and evicts the oldest if there are too many.
    fn insert(&self, slot: &Arc<Slot>) {
        let oldest = {
            let mut opened = self.0.lock();
            opened.push_back(Arc::downgrade(slot));
            (opened.len() > OPEN_MAX).then(|| opened.pop_front()).flatten()
        };
        if let Some(oldest) = oldest.and_then(|slot| slot.upgrade()) {
            *oldest.lock() = None;
        }
    }
}

#[derive(Debug)]
pub(crate) struct SegmentIndex {
    base: Seq,
    pub(crate) slots: usize,
    /// Size of its segment, bytes.
    pub(crate) data_len: u64,
    location: ContentLocation,
}

/// Encodes the index file at `path` for a segment with records at `offsets`.
pub(crate) fn encode(
    vault: Option<&Vault>,
    path: &Path,
    base: Seq,
    data_len: u64,
    offsets: &[u32],
    subjects: &SubjectTable,
) -> std::io::Result<Vec<u8>> {
    let rows = Rows::of(offsets);
    let count = rows.count(offsets.len());
    let metas = subjects.metas(&rows);
    let metas_len = record_meta::encoded_len(&metas, count);
    let sizes = subjects.sizes(&rows, count);
    let tables_len = rows.bytes() + (count + sizes.len()) * 4 + metas_len;
    let mut out = codec::begin_envelope(28 + tables_len + postings::encoded_len(subjects));
    out.u64(base.0);
    out.u64(data_len);
    rows.encode(offsets, &mut out);
    record_meta::encode(&metas, count, &mut out);
    postings::encode(subjects, &mut out);
    sizes.iter().for_each(|size| out.u32(size.0));
    match vault {
        None => Ok(codec::finish_envelope(MAGIC, out)),
        Some(_) => crypto::encode_file(vault, MAGIC, path, &out.0[codec::ENVELOPE_BYTES..]),
    }
}

/// Whether `file`, at `path`, is an intact index of an earlier version. Such an index is rebuilt, and is not damage.
pub(crate) fn is_outdated(vault: Option<&Vault>, path: &Path, file: &Bytes) -> bool {
    OLD_MAGICS
        .into_iter()
        .any(|magic| crypto::decode_file(vault, magic, path, file).is_some())
}

impl Content {
    /// Builds an index in memory.
    pub(super) fn of(offsets: &[u32], subjects: &SubjectTable) -> Option<Self> {
        let file = Bytes::from(encode(None, Path::new(""), Seq::ZERO, 0, offsets, subjects).ok()?);
        Some(parse(&file.slice(codec::ENVELOPE_BYTES..), Seq::ZERO)?.2)
    }

    /// Memory in use unless it is mapped, bytes.
    pub(super) fn bytes(&self) -> usize {
        self.rows.bytes()
            + self.offsets.len()
            + self.sizes.as_ref().map_or(0, |sizes| sizes.table.len())
            + self.metas.bytes()
            + self.postings.bytes()
            + self.postings.memory_bytes()
    }

    fn offset(&self, slot: usize) -> Option<u32> {
        let bytes = self.offsets.get(self.rows.find(slot)? * 4..)?.first_chunk()?;
        Some(u32::from_le_bytes(*bytes))
    }
}

/// Parses an index: number of slots, size of the segment, and content.
fn parse(content: &Bytes, base: Seq) -> Option<(usize, u64, Content)> {
    let mut fields = Decoder(content);
    let (found_base, data_len) = (fields.u64()?, fields.u64()?);
    let (rows, slots, tables) = Rows::parse(&content.slice_ref(fields.0))?;
    let table_len = rows.count(slots).checked_mul(4)?;
    if found_base != base.0 || table_len > tables.len() {
        return None;
    }
    let (metas, rest) = RecordMetas::parse(&tables.slice(table_len..))?;
    let (postings, table) = Postings::parse(&rest)?;
    let parsed = Content {
        offsets: tables.slice(..table_len),
        metas,
        postings: Arc::new(postings),
        sizes: (table.len() == table_len).then(|| RecordSizes {
            rows: rows.clone(),
            table,
        }),
        rows,
    };
    Some((slots, data_len, parsed))
}

impl SegmentIndex {
    /// Opens the index file at `path` for the segment with the first sequence `base`, if it is intact.
    pub(crate) fn open(
        pool: Option<&Arc<SegmentContext>>,
        path: &Path,
        file: &Bytes,
        base: Seq,
    ) -> Option<Self> {
        let vault = pool.and_then(|pool| pool.vault.as_deref());
        let content = crypto::decode_file(vault, MAGIC, path, file)?;
        let (slots, data_len, content) = parse(&content, base)?;
        let location = match pool.filter(|_| crypto::is_encrypted(file)) {
            None => ContentLocation::Open {
                content,
                file: file.clone(),
            },
            Some(pool) => ContentLocation::OnDemand {
                file: file.clone().into(),
                pool: Arc::clone(pool),
                path: path.to_owned(),
                open: Arc::default(),
            },
        };
        Some(Self {
            base,
            slots,
            data_len,
            location,
        })
    }

    pub(super) const fn of_packed(packed: Arc<Packed>, base: Seq, slots: usize, data_len: u64) -> Self {
        Self {
            base,
            slots,
            data_len,
            location: ContentLocation::Packed(packed),
        }
    }

    /// Switches to a new mapping of the file, because verifying it made its pages resident.
    pub(crate) fn remapped(mut self, mapping: &Bytes) -> Self {
        match &mut self.location {
            ContentLocation::OnDemand { file, .. } => *file = mapping.clone().into(),
            ContentLocation::Packed(_) => {}
            ContentLocation::Open { content, file } => {
                let body = mapping.get(codec::ENVELOPE_BYTES..).map(|c| mapping.slice_ref(c));
                if let Some((_, _, parsed)) = body.and_then(|c| parse(&c, self.base)) {
                    (*content, *file) = (parsed, mapping.clone());
                }
            }
        }
        // Parsing touches few bytes, but the system maps up to megabytes around each.
        self.release_pages();
        self
    }

    /// Releases the resident pages of the mapping.
    pub(crate) fn release_pages(&self) {
        if let ContentLocation::Open { content, .. } = &self.location {
            map::release_pages(&content.offsets);
        }
    }

    /// Switches to `content`, a new view of the same file at `path`.
    pub(crate) fn with_backing(
        mut self,
        content: FileBytes,
        pool: &Arc<SegmentContext>,
        path: &Path,
    ) -> Self {
        if let FileBytes::Loaded(bytes) = &content {
            return self.remapped(bytes);
        }
        self.location = ContentLocation::OnDemand {
            file: content,
            pool: Arc::clone(pool),
            path: path.to_owned(),
            open: Arc::default(),
        };
        self
    }

    /// Loads an on-demand index, decrypting it if necessary. Returns `None` if it is damaged.
    fn load(&self) -> Option<Arc<Content>> {
        if let ContentLocation::Packed(packed) = &self.location {
            return packed.index(self.base, self.slots);
        }
        let ContentLocation::OnDemand {
            file,
            pool,
            path,
            open,
        } = &self.location
        else {
            return None;
        };
        let mut slot = open.lock();
        if let Some(content) = slot.as_ref() {
            return Some(Arc::clone(content));
        }
        let content = crypto::decode_file(pool.vault.as_deref(), MAGIC, path, &file.bytes())?;
        let content = Arc::new(parse(&content, self.base)?.2);
        *slot = Some(Arc::clone(&content));
        drop(slot);
        pool.open_indexes.insert(open);
        Some(content)
    }

    /// Frees content that can be loaded again.
    pub(crate) fn evict(&self) {
        match &self.location {
            ContentLocation::Open { .. } => {}
            ContentLocation::OnDemand { open, .. } => *open.lock() = None,
            ContentLocation::Packed(packed) => packed.evict(),
        }
    }

    /// Whether a mapped page of the file was unreadable.
    pub(crate) fn has_faults(&self) -> bool {
        match &self.location {
            ContentLocation::Open { content, .. } => has_faults(&content.offsets),
            ContentLocation::OnDemand { file, .. } => file.has_faults(),
            ContentLocation::Packed(_) => false,
        }
    }

    /// Memory in use, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.location {
                ContentLocation::Open { content, .. } => content.postings.memory_bytes(),
                ContentLocation::OnDemand { open, .. } => open.lock().as_deref().map_or(0, Content::bytes),
                ContentLocation::Packed(_) => 0,
            }
    }

    /// The slots of each subject.
    pub(crate) fn postings(&self) -> Option<Arc<Postings>> {
        match &self.location {
            ContentLocation::Open { content, .. } => Some(Arc::clone(&content.postings)),
            ContentLocation::OnDemand { .. } | ContentLocation::Packed(_) => {
                Some(Arc::clone(&self.load()?.postings))
            }
        }
    }

    /// The sizes of the records, unless an earlier version wrote the index.
    pub(crate) fn sizes(&self) -> Option<RecordSizes> {
        match &self.location {
            ContentLocation::Open { content, .. } => content.sizes.clone(),
            ContentLocation::OnDemand { .. } | ContentLocation::Packed(_) => self.load()?.sizes.clone(),
        }
    }

    /// Verifies the checksum again. A mapping shows damage that has happened since the file was opened.
    pub(crate) fn is_intact(&self) -> bool {
        match &self.location {
            ContentLocation::Open { file, .. } => codec::open_envelope(MAGIC, file).is_some(),
            ContentLocation::OnDemand { file, pool, path, .. } => {
                crypto::decode_file(pool.vault.as_deref(), MAGIC, path, &file.bytes()).is_some()
            }
            ContentLocation::Packed(_) => self.load().is_some(),
        }
    }

    /// Returns the metadata of the record in `slot`, and the postings that hold its subject.
    pub(crate) fn meta(&self, slot: usize) -> Option<(RecordMeta, Arc<Postings>)> {
        let of = |content: &Content| {
            let meta = content.metas.get(content.rows.find(slot)?)?;
            Some((meta, Arc::clone(&content.postings)))
        };
        match &self.location {
            ContentLocation::Open { content, .. } => of(content),
            ContentLocation::OnDemand { .. } | ContentLocation::Packed(_) => of(&*self.load()?),
        }
    }

    pub(crate) fn offset(&self, slot: usize) -> Option<u32> {
        match &self.location {
            ContentLocation::Open { content, .. } => content.offset(slot),
            ContentLocation::OnDemand { .. } | ContentLocation::Packed(_) => self.load()?.offset(slot),
        }
    }
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;
    use crate::crypto::Cipher;

    #[test]
    fn indexes_read_back() {
        let mut subjects = collector::SubjectCollector::default();
        for (slot, subject) in ["a", "a.b", "c", "a.b"].iter().enumerate() {
            subjects.add(subject.as_bytes(), u32::try_from(slot).unwrap());
        }
        let path = Path::new("/i");
        let offsets = [32, 80, super::super::HOLE, 200];
        let file = Bytes::from(encode(None, path, Seq(10), 999, &offsets, &subjects.into_table()).unwrap());
        let index = SegmentIndex::open(None, path, &file, Seq(10)).unwrap();
        let postings = index.postings().unwrap();
        assert_eq!((index.slots, postings.subjects()), (4, 3));
        assert_eq!((index.offset(1), index.offset(4)), (Some(80), None));
        assert_eq!(postings.text(1), b"a.b");
        assert!(SegmentIndex::open(None, path, &file, Seq(11)).is_none());
        for bit in 0..file.len() * 8 {
            let mut damaged = file.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(
                SegmentIndex::open(None, path, &Bytes::from(damaged), Seq(10)).is_none(),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn an_index_grows_with_its_records_and_not_with_its_slots() {
        use crate::record::{self, NewRecord, RecordView};
        for step in [1, 31, 40, 1000] {
            let mut offsets = vec![super::super::HOLE; 100 * step];
            let mut subjects = collector::SubjectCollector::default();
            for n in 0..100_u32 {
                let (payload, slot, mut bytes) = (vec![0; n as usize], n as usize * step, Vec::new());
                let (ts_ns, subject) = (n.into(), b"a");
                let new = NewRecord {
                    ts_ns,
                    subject,
                    payload: &payload,
                    ..NewRecord::default()
                };
                record::encode(&new, &mut bytes).unwrap();
                subjects.add_record(RecordView::check(&bytes).unwrap(), slot.try_into().unwrap(), true);
                offsets[slot] = 32 + n;
            }
            let path = Path::new("/i");
            let file = Bytes::from(encode(None, path, Seq(1), 9, &offsets, &subjects.into_table()).unwrap());
            assert!(step < 40 || file.len() < 4000, "{} bytes", file.len());
            let index = SegmentIndex::open(None, path, &file, Seq(1)).unwrap();
            assert_eq!(index.slots, offsets.len());
            for (slot, at) in offsets.iter().enumerate() {
                let n = (slot % step == 0).then_some(slot / step);
                assert_eq!(index.offset(slot).unwrap_or(super::super::HOLE), *at);
                assert_eq!(
                    index.meta(slot).and_then(|(meta, _)| meta.ts_ns.try_into().ok()),
                    n
                );
                assert_eq!(index.sizes().unwrap().get(slot).len(), n.unwrap_or(0));
            }
        }
    }

    #[test]
    fn indexes_of_earlier_versions_are_not_damage() {
        let vault = Vault::new(Zeroizing::new([7; 32]), Cipher::default());
        let path = Path::new("/s/seg.idx");
        for vault in [None, Some(&vault)] {
            let file = |magic| Bytes::from(crypto::encode_file(vault, magic, path, b"anything").unwrap());
            let (old, now) = (file(OLD_MAGICS[0]), file(MAGIC));
            assert!(is_outdated(vault, path, &old) && !is_outdated(vault, path, &now));
            for bit in 0..old.len() * 8 {
                for file in [&old, &now] {
                    let mut damaged = file.to_vec();
                    damaged[bit / 8] ^= 1 << (bit % 8);
                    assert!(!is_outdated(vault, path, &Bytes::from(damaged)), "bit {bit}");
                }
            }
        }
    }

    #[test]
    fn encrypted_indexes_use_memory_only_while_open() {
        let mut subjects = collector::SubjectCollector::default();
        for slot in 0..1000 {
            subjects.add(b"a", slot);
        }
        let table = subjects.into_table();
        let vault = Arc::new(Vault::new(Zeroizing::new([7; 32]), Cipher::default()));
        let pool = Arc::new(SegmentContext::new(Some(Arc::clone(&vault)), Arc::default()));
        let offsets: Vec<u32> = (0..1000).collect();
        let make = |n: usize| {
            let path = format!("/s/seg-{n}.idx");
            let path = Path::new(&path);
            let file = encode(Some(&vault), path, Seq(1), 9, &offsets, &table).unwrap();
            SegmentIndex::open(Some(&pool), path, &Bytes::from(file), Seq(1)).unwrap()
        };
        let indexes: Vec<SegmentIndex> = (0..3 * OPEN_MAX).map(make).collect();
        let is_open = |index: &&SegmentIndex| index.memory_bytes() > 8000;
        assert_eq!(indexes.iter().filter(is_open).count(), 0);
        for _ in 0..2 {
            for index in &indexes {
                assert_eq!((index.offset(999), index.offset(1000)), (Some(999), None));
                assert_eq!(index.postings().unwrap().text(0), b"a");
            }
            assert_eq!(indexes.iter().filter(is_open).count(), OPEN_MAX);
        }
        indexes.iter().for_each(SegmentIndex::evict);
        assert_eq!(indexes.iter().filter(is_open).count(), 0);
    }
}
