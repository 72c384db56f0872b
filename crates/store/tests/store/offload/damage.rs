//! Damage in streams with stubs.

use natterjack_store::{Disk as _, LoadError};

use super::*;

#[test]
fn a_damaged_message_stays_lost_until_a_stub_repairs_it() {
    let mut stream = Stream::new();
    stream.publish(100);
    stream.checkpoint();
    let state = stream.log.state();
    assert!(stream.disk.flip(&stream.files()[0].0, 500, 0));
    stream.reopen();
    stream.offload(101);
    assert_eq!(
        (stream.log.lost(9), stream.log.first_local()),
        (vec![Seq(1)], Seq(101))
    );
    stream.reopen();
    assert_eq!(stream.log.try_load(Seq(1)), Ok(Err(LoadError::Lost)));
    assert!(stream.log.restore(&stream.bucket.stubs(1..2)));
    stream.settle();
    stream.assert_has(1..=100);
    assert_eq!(stream.log.state(), state);
}

#[test]
fn a_stub_replaces_only_a_damaged_message() {
    let mut stream = Stream::new();
    stream.publish(100);
    stream.checkpoint();
    assert!(stream.disk.flip(&stream.files()[0].0, 2000, 0));
    stream.reopen();
    assert_eq!(stream.log.load(Seq(2)), Err(LoadError::Lost));
    assert!(stream.log.restore(&stream.bucket.stubs(1..5)));
    stream.settle();
    assert_eq!(
        (stream.log.next_stub(Seq::ZERO), stream.log.first_local()),
        (Some(Seq(2)), Seq(3))
    );
    stream.assert_has(1..=100);
}

#[test]
fn another_message_does_not_replace_a_stub() {
    let (mut stream, mut other) = (Stream::offloaded(3), Stream::new());
    other.try_publish(3, |_| "other".into()).unwrap();
    stream.log.offload(Seq::ZERO);
    assert!(!stream.log.restore(&other.bucket.copies(1..4)) && !stream.log.is_restoring());
}

#[test]
fn a_corrupt_or_missing_packed_file_is_found_and_repaired() {
    for (byte, with_stubs) in [(Some(300), true), (Some(32), false), (None, true)] {
        let mut stream = Stream::offloaded(200);
        let (state, path) = (stream.log.state(), stream.files().remove(1).0);
        match byte {
            Some(byte) => assert!(stream.disk.flip(&path, byte, 0)),
            None => stream.disk.remove(&path).unwrap(),
        }
        let report = fsck::check(&(Arc::new(stream.disk.clone()) as _), Path::new("/s"), None).unwrap();
        stream.reopen();
        stream.log.verify_soon(stream.now_ns);
        stream.settle();
        let lost = stream.log.lost(usize::MAX);
        assert_eq!(lost.len() as u64, report.lost);
        let seqs = lost[0].0..lost[0].0 + report.lost;
        let copies = if with_stubs {
            stream.bucket.stubs(seqs)
        } else {
            stream.bucket.copies(seqs)
        };
        assert!(stream.log.restore(&copies));
        stream.settle();
        stream.reopen();
        stream.assert_has(1..=200);
        assert_eq!(stream.log.state(), state);
        assert_eq!(
            stream.log.load(lost[0]).err(),
            with_stubs.then_some(LoadError::Offloaded)
        );
    }
}

#[test]
fn stubs_are_salvaged_without_a_checkpoint() {
    let mut stream = Stream::new();
    stream.publish(200);
    stream.offload(150);
    let facts = |log: &dyn MsgStore| (log.state(), log.first_local(), log.local_bytes());
    let before = facts(stream.log.as_ref());
    stream.store.shutdown();
    for name in ["CHECKPOINT", "CHECKPOINT.copy"] {
        stream
            .disk
            .remove(&Path::new("/s/streams/00000001").join(name))
            .unwrap();
    }
    let mut stream = stream.on(stream.disk.clone());
    for _ in 0..2 {
        stream.assert_has(1..=200);
        assert_eq!(facts(stream.log.as_ref()), before);
        stream.checkpoint();
        stream.reopen();
    }
}

#[test]
fn abandoned_stubs_are_repaired_by_full_copies_only() {
    let mut stream = Stream::offloaded(100);
    let state = stream.log.state();
    stream.log.abandon_stubs();
    assert_eq!(stream.log.try_load(Seq(7)), Ok(Err(LoadError::Lost)));
    assert!(stream.log.restore(&stream.bucket.stubs(1..101)));
    stream.settle();
    assert_eq!(stream.log.lost(usize::MAX).len(), 100);
    stream.download(1..101);
    stream.assert_has(1..=100);
    assert_eq!(
        (stream.log.state(), stream.log.local_bytes()),
        (state, state.bytes)
    );
}

#[test]
fn the_export_leaves_out_stubs_and_the_check_says_so() {
    let mut stream = Stream::new();
    stream.publish(100);
    stream.offload(70);
    let (disk, mut exported) = (Arc::new(stream.disk.clone()) as _, Vec::new());
    let mut each = |item: &fsck::Exported<'_>| {
        if let fsck::Content::Message(record) = item.content {
            exported.push(record.seq().0);
        }
        Ok(())
    };
    fsck::export(&disk, Path::new("/s"), None, &mut each).unwrap();
    assert!(stream.log.first_local() > Seq(50));
    assert_eq!(exported, Vec::from_iter(stream.log.first_local().0..=100));
    let report = fsck::check(&disk, Path::new("/s"), None).unwrap();
    assert!(
        report.is_clean() && report.aside[0].contains("offloaded"),
        "{report:?}"
    );
}

#[test]
fn a_lack_of_descriptors_is_not_damage() {
    const EMFILE: i32 = 24;
    let mut stream = Stream::offloaded(200);
    stream.reopen();
    stream.disk.refuse_opening(Some(EMFILE));
    stream.assert_has(1..=200);
    assert_eq!((stream.log.lost(1), stream.store.health()), (vec![], Health::Ok));
}

#[test]
fn an_erasure_passes_over_a_bad_block_in_the_journal() {
    let mut stream = Stream::new();
    stream.publish(20);
    let is_journal = |path: &Path| path.extension().is_some_and(|extension| extension == "jnl");
    for (path, _) in stream.disk.files().iter().filter(|(path, _)| is_journal(path)) {
        stream.disk.spoil_block(path, 8192);
    }
    assert!(stream.log.remove(Seq(20), true, &mut IgnoreRemoved));
    stream.checkpoint();
    assert_eq!(stream.try_publish(1, subject), Ok(()));
}
