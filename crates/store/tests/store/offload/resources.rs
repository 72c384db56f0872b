//! The disk space, memory and files that offloaded messages take.

use std::time::{Duration, Instant};

use natterjack_store::disk::sim::Faults;

use super::*;

#[test]
fn offloading_frees_a_full_disk() {
    let mut stream = Stream::new();
    stream.disk.set_faults(Faults {
        capacity: Some(1_000_000),
        ..Faults::default()
    });
    for _ in 0..3 {
        let before = stream.log.state().msgs;
        while stream.try_publish(8, subject).is_ok() {
            stream.settle();
        }
        assert!(stream.log.state().msgs > before + 400);
        stream.offload(u64::MAX);
        assert_eq!(stream.log.first_local(), stream.log.state().last_seq.next());
        // The journal retries its reserve by the real clock.
        let deadline = Instant::now() + Duration::from_secs(5);
        while stream.try_publish(1, subject).is_err() {
            assert!(Instant::now() < deadline, "{:?}", stream.disk.files());
            stream.group.resume();
            stream.settle();
        }
    }
    stream.assert_has(1..=stream.log.state().last_seq.0);
}

#[test]
fn a_slow_stream_does_not_gain_a_file_each_time() {
    let mut stream = Stream::new();
    for _ in 0..20 {
        stream.publish(2);
        stream.offload(u64::MAX);
        assert_eq!(stream.log.first_local(), stream.log.state().last_seq.next());
    }
    assert_eq!(stream.files().len(), 1);
    stream.reopen();
    stream.assert_has(1..=40);
}

#[test]
fn a_cold_gigabyte_takes_less_than_10_mb_of_disk_and_32_kib_of_memory() {
    const COUNT: u64 = 1 << 17;
    const PARTS_OF_A_GIGABYTE: usize = 8;
    let mut stream = Stream::open(SimDisk::default(), StoreOptions::default(), 0, Arc::default());
    let (mut packer, mut record) = (Packer::default(), Vec::new());
    for seq in 1..=COUNT {
        record.clear();
        let subject = format!("orders.{}", seq % 100);
        let new = NewRecord {
            seq: Seq(seq),
            ts_ns: i64::try_from(seq).unwrap() * 1_000_000,
            subject: subject.as_bytes(),
            // Each stub then stands for 1 KiB.
            payload: &[0; 1024][22 + subject.len()..],
            ..NewRecord::default()
        };
        natterjack_store::record::encode(&new, &mut record).unwrap();
        packer.push(natterjack_store::RecordView::check(&record).unwrap());
    }
    stream
        .append(unpack_batches(&packer.finish()).unwrap().remove(0))
        .unwrap();
    stream.settle();
    let on_disk: usize = stream.files().iter().map(|(_, len)| len).sum();
    assert!(on_disk * PARTS_OF_A_GIGABYTE < 10_000_000, "{:?}", stream.files());
    assert_eq!(stream.files().len(), 4, "a download holds one segment in memory");
    let idle = stream.log.memory_bytes();
    stream
        .log
        .scan_meta(&FilterSet::all(), Seq::ZERO, &mut |_| ControlFlow::Continue(()));
    assert!(
        stream.log.memory_bytes() <= idle,
        "a reader frees the segments that it leaves"
    );
    // Opening reads the first message, which expands its segment only.
    let mut without_older = |up_to| {
        let purge = Purge {
            up_to: Some(Seq(up_to)),
            ..Purge::default()
        };
        stream.log.purge(&purge, &mut IgnoreRemoved);
        stream.checkpoint();
        stream.reopen();
        stream.log.memory_bytes()
    };
    let (three, one) = (without_older(COUNT / 4 + 1), without_older(COUNT / 4 * 3 + 1));
    assert!(
        three.abs_diff(one) * 2 * PARTS_OF_A_GIGABYTE < 32 * 1024,
        "{three} and {one} bytes"
    );
}
