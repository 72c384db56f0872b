//! Damage to linked segments, and recovery without indexes or checkpoints.

use super::*;

/// Returns a stream of 60 messages whose journal has only its last file.
fn checkpointed() -> World {
    let mut world = World::create(SMALL, false);
    world.append(30);
    world.checkpoint();
    world
}

fn remove_all(disk: &SimDisk, part: &str) {
    let paths = disk.files().into_iter().map(|(path, _)| path);
    for path in paths.filter(|path| path.to_string_lossy().contains(part)) {
        disk.remove(&path).unwrap();
    }
}

#[test]
fn a_flipped_bit_costs_at_most_its_message_even_without_an_index() {
    let world = checkpointed();
    let (path, content) = links(&world.disk).remove(0);
    // Both file headers, the first frame's header, and then a prime stride.
    let headers = (0..64).chain(4096..4096 + 128).step_by(5);
    let mut lost = 0;
    for byte in headers.chain((4300..content.len()).step_by(2039)) {
        let disk = world.disk.crash(world.disk.operations(), Crash::Keep);
        remove_all(&disk, ".idx");
        assert!(disk.flip(&path, byte, 3));
        let report = check(&disk);
        let after = world.open(disk);
        let missing = after.missing(60).len();
        assert!(missing <= usize::from(byte >= 4224), "byte {byte}");
        assert_eq!(report.lost, missing as u64, "byte {byte}");
        assert_eq!(after.store.health() == Health::Ok, missing == 0, "byte {byte}");
        lost += missing;
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn a_command_cannot_imitate_a_message() {
    let mut world = World::create(SMALL, false);
    world.append(10);
    let EntryBody::Messages(forged) = messages(21..22, 666, 16) else {
        unreachable!()
    };
    let other = world.store.group(OTHER).unwrap();
    other
        .append(EntryBody::Command(forged.body), false, Box::new(Result::unwrap))
        .unwrap();
    world.append(1);
    world.checkpoint();
    assert!(
        links(&world.disk)
            .iter()
            .any(|(_, file)| position(file, b" in 666>").is_some())
    );
    world.after_power_cut().assert_intact(22);
}

#[test]
fn segments_that_overlap_in_their_files_are_salvaged_and_exported() {
    let mut world = checkpointed();
    // The last linked file has these, and so has the segment that they are replayed to.
    world.append(1);
    let mut world = world.after_power_cut();
    world.append(30);
    world.checkpoint();
    remove_all(&world.disk, "CHECKPOINT");
    remove_all(&world.disk, "journal/");
    let (disk, mut exported): (Arc<dyn Disk>, _) = (Arc::new(world.disk.clone()), Vec::new());
    let mut each = |item: &fsck::Exported<'_>| {
        if let fsck::Content::Message(record) = item.content {
            exported.push(record.seq().0);
        }
        Ok(())
    };
    fsck::export(&disk, Path::new(ROOT), None, &mut each).unwrap();
    assert!(exported.into_iter().eq(1..=122));
    let after = world.open(world.disk.clone());
    assert_eq!((after.last(), after.missing(122)), (122, vec![]));
    assert_ne!(after.store.health(), Health::Ok);
}

#[test]
fn a_link_in_the_way_of_a_new_segment_is_not_written_through() {
    let mut world = checkpointed();
    let (linked, content) = links(&world.disk).remove(0);
    for (is_compressed, base) in [(true, 61), (false, 63)] {
        world = world.after_power_cut();
        world.stream.set_compression(is_compressed);
        let stale = linked.with_file_name(format!("seg-{base:016x}-0000.dat"));
        world.disk.link(&linked, &stale).unwrap();
        world.append(1);
        world.checkpoint();
        assert!(world.disk.content(&stale).unwrap().starts_with(b"NJSEGM"));
        assert!(world.disk.content(&linked).unwrap() == content);
    }
    world.after_power_cut().assert_intact(64);
}

/// Makes the first sync after `skipped` more operations fail with a transient error.
fn fail_one_sync(world: &World, skipped: usize) {
    world.disk.fail_with(rustix::io::Errno::NOMEM.raw_os_error());
    world.disk.set_faults(Faults {
        fail_sync_from: Some(world.disk.operations() + skipped),
        ..Faults::default()
    });
}

#[test]
fn a_round_whose_sync_failed_is_in_no_segment() {
    for has_failed in [false, true] {
        let mut world = World::create(SMALL, false);
        world.append(8);
        let linked = links(&world.disk).pop().unwrap().0;
        if has_failed {
            fail_one_sync(&world, 0);
        }
        world.append(1);
        let found = position(&world.disk.content(&linked).unwrap(), &mark(17, 1));
        assert_eq!(found.is_none(), has_failed);
        world.checkpoint();
        world.after_power_cut().assert_intact(18);
    }
}

/// The operations include the preallocation of a file, and the switch to it.
#[test]
fn no_failed_sync_of_the_journal_looks_like_damage_later() {
    for skipped in 0..32 {
        let mut world = World::create(SMALL, false);
        world.append(4);
        fail_one_sync(&world, skipped);
        for _ in 0..9 {
            world.commit(world.next());
            world.after_power_cut().assert_intact(world.last());
        }
    }
}
