//! Targets for backups and for the files of nats-server's store. A mutation would rarely survive compression and
//! checksums, so the inputs are uncompressed, and the targets add those layers.

use std::convert::Infallible;
use std::io::{Read as _, Write as _};

use natterjack_formats::archive::{CONSUMERS, Packer, STATE, Unpacker};
use natterjack_formats::filestore::{
    Block, Checksums, ConsumerMeta, ConsumerState, Found, Index, Keys, Layout, SourcesState, StreamMeta, Walk,
};
use natterjack_jetstream::Now;
use natterjack_jetstream::consumer::Consumers;
use natterjack_jetstream::consumer::archived;
use natterjack_jsapi::json::{self, Base64, GoJson as _};
use natterjack_jsapi::stream::StreamState;

use crate::seeds::{self, Seeds};

const NOW: Now = Now::at(1_800_000_000_000_000_000);
/// Separates the files in an input of [`store`].
const SEPARATOR: &[u8] = b"\n--\n";
const SUM_BYTES: usize = 8;

/// Frames `data` as an S2 stream without compressing it, which would take most of a run's time.
fn s2(data: &[u8]) -> Vec<u8> {
    let len = u32::try_from(data.len() + 4).expect("inputs are short");
    let head = [(len << 8 | 1).to_le_bytes(), minlz::crc::crc(data).to_le_bytes()];
    [b"\xff\x06\x00\x00S2sTwO", head.as_flattened(), data].concat()
}

fn decompressed(stream: &[u8]) -> Vec<u8> {
    let mut data = Vec::new();
    minlz::Reader::new(stream)
        .read_to_end(&mut data)
        .expect("a seed is intact");
    data
}

/// An archive, which is tried both as an S2 stream and as the content of one, or a consumer's binary state.
pub(crate) fn backup(input: &[u8]) {
    exact_state(input);
    for stream in [input, &s2(input)] {
        let (mut unpacker, mut last_seq) = (Unpacker::new(stream), 0);
        while let Ok(Some(entry)) = unpacker.next_entry() {
            if entry.name == STATE.as_bytes() {
                last_seq = json::from_slice(&entry.payload).map_or(0, |state: StreamState| state.last_seq);
            } else if entry.name.starts_with(CONSUMERS.as_bytes()) {
                let _unused = Consumers::default().from_stored("C", &entry.payload, last_seq, NOW);
            }
        }
    }
}

/// Returns whether `state` is accepted as the binary state that our own backups add to a consumer.
pub(crate) fn exact_state(state: &[u8]) -> bool {
    let pair = r#"{"consumer_seq":0,"stream_seq":0}"#;
    let mut entry =
        format!(r#"{{"state":{{"delivered":{pair},"ack_floor":{pair}}},"natterjack_state":"#).into_bytes();
    Base64(state.to_vec()).encode(&mut entry);
    entry.push(b'}');
    Consumers::default().from_stored("C", &entry, 9, NOW).is_some()
}

/// Cursors and floors, one pending, redelivered and delayed message, the owner, a skipped message, a tail and a dead letter.
pub(crate) fn exact_state_seed() -> Vec<u8> {
    let numbers = |all: &[u64]| -> Vec<u8> { all.iter().flat_map(|n| n.to_le_bytes()).collect() };
    let head = numbers(&[2, 9, 0, 0, 1, 1, 1, 1, 1, 2, 0, 0, 0, 1, 1, 5, 1, 2, 1, 3, 3]);
    [&head[..], b"a.>", &numbers(&[1, 1, 1, 2]), b"no"].concat()
}

/// The legacy backups of the tests, converted.
pub(crate) fn backup_seeds(seeds: &mut Seeds) {
    seeds.add(exact_state_seed());
    for tar in legacy_backups() {
        let files = StreamFiles::of_tar(&tar);
        let mut packer = Packer::default();
        packer.add(
            STATE.as_bytes(),
            1,
            0,
            &[],
            br#"{"messages":2,"first_seq":1,"last_seq":99}"#,
        );
        let meta = ConsumerMeta::read(&files.consumer_meta).expect("a seed has a consumer");
        let state = ConsumerState::read(&files.consumer_state).expect("a seed has a consumer");
        packer.add(
            format!("{CONSUMERS}C").as_bytes(),
            1,
            0,
            &[],
            &archived(&meta, &state, NOW),
        );
        packer.add(b"a.b", 2, 1, b"NATS/1.0\r\nA: b\r\n\r\n", b"payload");
        let archive = packer.finish();
        seeds.add(decompressed(&archive));
        seeds.add(archive);
    }
    seeds.add_literals("crates/jetstream/src/consumer/persistence/import_export.rs");
}

/// The files of a stream with one consumer.
#[derive(Debug, Default)]
struct StreamFiles {
    name: String,
    index: Vec<u8>,
    consumer_meta: Vec<u8>,
    consumer_state: Vec<u8>,
    sources: Vec<u8>,
    blocks: Vec<(u32, Vec<u8>)>,
}

impl StreamFiles {
    /// Takes the files from `tar`, up to its first error.
    fn of_tar(tar: &[u8]) -> Self {
        let (mut files, mut tar) = (Self::default(), tar::Archive::new(tar));
        for mut entry in tar.entries().into_iter().flatten().map_while(Result::ok) {
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            let mut file = Vec::new();
            // The server, too, extracts only regular files: a sparse one may have any size.
            if !entry.header().entry_type().is_file() || entry.read_to_end(&mut file).is_err() {
                break;
            }
            let block = || name.strip_prefix("msgs/")?.strip_suffix(".blk")?.parse().ok();
            match name.as_str() {
                "meta.inf" => files.name = StreamMeta::read(&file).unwrap_or_default().config.name,
                "msgs/index.db" => files.index = file,
                _ if name.ends_with("/meta.inf") => files.consumer_meta = file,
                _ if name.ends_with("/o.dat") => files.consumer_state = file,
                _ => files.blocks.extend(block().map(|number| (number, file))),
            }
        }
        files
    }

    /// Reads the files as an import does.
    fn read(self) {
        if let Some(sources) = SourcesState::read(&self.sources) {
            assert_eq!(SourcesState::read(&sources.write()), Some(sources));
        }
        let mut layout = Layout::new(Index::read(&self.name, &self.index, None));
        let open = |(number, file): &(u32, Vec<u8>)| Block::open(&self.name, *number, file.clone()).ok();
        self.blocks
            .iter()
            .filter_map(open)
            .for_each(|block| layout.scan_block(&block));
        let mut passed = 0;
        let mut found = |found: Found<'_>| -> Result<(), Infallible> {
            let (first, last) = match found {
                Found::Message(message) => (message.seq, message.seq),
                Found::Lost { first, last } => (first, last),
            };
            assert!(passed < first && first <= last, "{found:?} follows {passed}");
            passed = last;
            Ok(())
        };
        let mut walk = Walk::new(layout);
        for block in &self.blocks {
            let Ok(()) = walk.block(open(block).as_ref(), &mut found);
        }
        let Ok(layout) = walk.end(&mut found);
        if let Some(state) = ConsumerState::read(&self.consumer_state) {
            let meta = ConsumerMeta::read(&self.consumer_meta).unwrap_or_default();
            let _unused = (state.write(), archived(&meta, &state, NOW));
            let _unused = Consumers::default().from_files(meta, &state, layout.last_seq());
        }
    }
}

/// The tar file in a backup of nats-server before 2.15. Checksums stay as they are, so mutations are damage.
pub(crate) fn legacy_backup(input: &[u8]) {
    StreamFiles::of_tar(input).read();
}

fn legacy_backups() -> Vec<Vec<u8>> {
    seeds::files("tests/backups", ".tar.s2")
        .iter()
        .map(|file| decompressed(file))
        .collect()
}

pub(crate) fn legacy_backup_seeds(seeds: &mut Seeds) {
    seeds.inputs.extend(legacy_backups());
}

/// Index, consumer configuration, consumer state, source positions and blocks, with their checksums made valid.
pub(crate) fn store(input: &[u8]) {
    let _unused = Keys::new("A", &["secret"]).open("S", input.get(..100).unwrap_or(input));
    let mut rest = Some(input);
    let mut parts = std::iter::from_fn(|| {
        let all = rest?;
        let len = all
            .windows(SEPARATOR.len())
            .position(|window| window == SEPARATOR);
        rest = len.map(|len| &all[len + SEPARATOR.len()..]);
        Some(all[..len.unwrap_or(all.len())].to_vec())
    });
    let [mut index, consumer_meta, consumer_state, sources] =
        [(); 4].map(|()| parts.next().unwrap_or_default());
    index.extend(Checksums::of_stream("S").sum(&[&index]));
    let blocks = (1..).zip(parts).map(|(number, mut block)| {
        let (sums, mut records) = (Checksums::of_block("S", number), &mut block[..]);
        while let Some(rest) = seal_record(records, &sums) {
            records = rest;
        }
        (number, block)
    });
    let files = StreamFiles {
        name: "S".to_owned(),
        index,
        consumer_meta,
        consumer_state,
        sources,
        blocks: blocks.collect(),
    };
    files.read();
}

/// Corrects the checksum of the first record, and returns the records after it.
fn seal_record<'a>(records: &'a mut [u8], sums: &Checksums) -> Option<&'a mut [u8]> {
    let flagged = u32::from_le_bytes(*records.first_chunk()?);
    let (record, rest) = records.split_at_mut_checked((flagged & !(1 << 31)) as usize)?;
    let (covered, sum) = record.split_last_chunk_mut::<SUM_BYTES>()?;
    let subject_len = u16::from_le_bytes(*covered.get(20..)?.first_chunk()?);
    let (subject, body) = covered[22..].split_at_checked(subject_len.into())?;
    // The length of the headers is not covered.
    let body = body.get(if flagged >> 31 == 1 { 4 } else { 0 }..)?;
    *sum = sums.sum(&[&covered[4..20], subject, body]);
    Some(rest)
}

pub(crate) fn store_seeds(seeds: &mut Seeds) {
    let mut sources = SourcesState::default();
    sources.positions.insert("O > >".to_owned(), Default::default());
    for tar in legacy_backups() {
        let files = StreamFiles::of_tar(&tar);
        let index = &files.index[..files.index.len().saturating_sub(SUM_BYTES)];
        let head = [
            index,
            &files.consumer_meta,
            &files.consumer_state,
            &sources.write(),
        ]
        .join(SEPARATOR);
        for (_, block) in &files.blocks {
            let mut writer = minlz::Writer::new(b"cmp\x01\x00".to_vec());
            writer
                .write_all(block)
                .and_then(|()| writer.flush())
                .expect("it writes to memory");
            let compressed = [writer.get_mut(), &[0; SUM_BYTES][..]].concat();
            seeds.add([&head[..], block].join(SEPARATOR));
            seeds.add([&head[..], &compressed].join(SEPARATOR));
        }
    }
}
