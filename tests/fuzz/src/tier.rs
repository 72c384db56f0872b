//! The objects of a tier. The input gets valid checksums, which would otherwise reject every mutation.

use natterjack_store::{Message, NewRecord, Seq, record, stubs};
use natterjack_tier::{Head, Keys, Piece, Table};

use crate::seeds::Seeds;

const HEAD_MAGIC: &[u8] = b"NJHEAD01";

/// `content` with the checksum that it has at `offset` of the object `name`.
fn sealed(name: &[u8], offset: u32, content: &[u8]) -> Vec<u8> {
    let checksum = crc32fast::hash(&[name, &u64::from(offset).to_le_bytes(), content].concat());
    [content, &checksum.to_le_bytes()].concat()
}

fn head(fields: &[u8]) -> Option<Head> {
    Head::from_object(&sealed(HEAD_MAGIC, 0, &[HEAD_MAGIC, fields].concat())).ok()
}

/// Whether `packed` is accepted as the compressed content of a head.
pub(crate) fn is_content(packed: &[u8]) -> bool {
    let content = sealed(b"", 0, packed);
    // Field 10, with its length as a varint of three bytes.
    let length = [(0, 0x80), (7, 0x80), (14, 0)]
        .map(|(at, more)| (content.len() >> at).to_le_bytes()[0] & 0x7f | more);
    let head = head(&[&[0x52], &length[..], &content].concat());
    let content = head.and_then(|head| head.content(&Keys::new(None, None)).ok());
    content.map(|content| content.live_runs()).is_some()
}

/// Decodes a piece of one `block` and a `table`.
pub(crate) fn piece(block: &[u8], table: &[u8]) -> Vec<Message> {
    // Its first sequence, writer and random part are zero.
    let name = [0; 24];
    let mut object = sealed(&name, 0, block);
    let table_at = u32::try_from(object.len()).expect("inputs are small");
    let table = sealed(&name, table_at, table);
    object.extend(&table);
    let piece = Piece {
        last: 1000,
        listing_at: table_at,
        table_at,
        bytes: u32::try_from(object.len()).expect("inputs are small"),
        ..Piece::default()
    };
    if let Some(table) = Table::decode(&piece, None, &table) {
        let block = table.block_of(Seq(7)).unwrap_or(0);
        let _unused = (table.range(block..block + 2), table.seqs(block..block + 2));
    }
    piece.decode(None, &object)
}

/// An uncompressed table with one block at offset 0.
pub(crate) const ONE_BLOCK: [u8; 13] = [0; 13];

pub(crate) fn objects(input: &[u8]) {
    let _unused = (
        head(input),
        is_content(input),
        is_content(&minlz::s2::encode(input)),
    );
    let _unused = (piece(input, &ONE_BLOCK), piece(&[0; 64], input));
    for stub in stubs::unpack(input).into_iter().flatten() {
        assert!(Message::check(stub.encoded()).is_some(), "a stub is malformed");
    }
}

/// An uncompressed block of three messages.
pub(crate) fn block_seed() -> Vec<u8> {
    let mut block = Vec::new();
    for (seq, subject) in [(1, b"a.b"), (2, b"a.c"), (9, b"a.b")] {
        let new = NewRecord {
            seq: Seq(seq),
            subject,
            payload: b"text",
            ..NewRecord::default()
        };
        record::encode(&new, &mut block).expect("the record is small");
    }
    block.push(0);
    block
}

pub(crate) fn seeds(seeds: &mut Seeds) {
    let (block, mut listing) = (block_seed(), stubs::Packer::default());
    record::iterate(&block).for_each(|(_, record)| listing.push(record));
    seeds.add(listing.finish());
    seeds.add([minlz::s2::encode(&block[..block.len() - 1]), vec![1]].concat());
    seeds.add(block);
    seeds.add(ONE_BLOCK);
    // A head's account, stream, writer and saved sequence.
    seeds.add(*b"\x0a\x01A\x12\x01S\x1a\x02\x08\x01\x30\x09");
}
