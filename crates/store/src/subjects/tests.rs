//! Model tests of the subject index against a plain map, in memory and with frequent spills to disk.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use natterjack_subject::Filter;
use proptest::prelude::*;
use zeroize::Zeroizing;

use super::*;
use crate::codec::{Decoder, Encoder};
use crate::crypto::{Cipher, Vault};
use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::memory::MemoryBudget;
use crate::worker::Worker;

const DIR: &str = "/stream";

fn folder(disk: &SimDisk) -> RunFolder {
    disk.create_dir_all(Path::new(DIR)).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    RunFolder::new(&disk, Path::new(DIR), MemoryBudget::new(512 * 1024), None)
}

#[derive(Debug, Clone)]
enum Step {
    Add(String),
    RemoveFirst(String),
    RemoveLast(String),
    Freeze,
    Collect,
    Reopen(bool),
}

fn step() -> impl Strategy<Value = Step> {
    let subject = || "[ab](\\.[abc]){0,3}";
    prop_oneof![
        6 => subject().prop_map(Step::Add),
        2 => subject().prop_map(Step::RemoveFirst),
        2 => subject().prop_map(Step::RemoveLast),
        2 => Just(Step::Freeze),
        2 => Just(Step::Collect),
        1 => any::<bool>().prop_map(Step::Reopen),
    ]
}

/// Live sequences by subject.
type Model = BTreeMap<String, Vec<u64>>;

fn take(subjects: &mut Subjects, model: &mut Model, subject: &str, last: bool) {
    let Some(list) = model.get_mut(subject) else {
        return;
    };
    let seq = if last { list.pop().unwrap() } else { list.remove(0) };
    subjects.remove(subject.as_bytes(), [Seq(seq)]).unwrap();
    match list.last() {
        None => {
            model.remove(subject);
        }
        // The stream does this after searching for the new last message.
        Some(left) if last => subjects.set_last(subject.as_bytes(), Seq(*left)).unwrap(),
        Some(_) => {}
    }
}

fn apply(subjects: &mut Subjects, model: &mut Model, worker: &Worker, n: u64, step: Step) {
    match step {
        Step::Add(subject) => {
            let before = subjects.add(subject.as_bytes(), Seq(n)).unwrap();
            let list = model.entry(subject).or_default();
            assert_eq!(before.map_or(0, |s| s.count), list.len() as u64);
            list.push(n);
        }
        Step::RemoveFirst(subject) => take(subjects, model, &subject, false),
        Step::RemoveLast(subject) => take(subjects, model, &subject, true),
        Step::Freeze if subjects.may_freeze() => subjects.freeze(worker),
        Step::Freeze => {}
        Step::Collect => {
            worker.drain();
            subjects.collect(worker).unwrap();
        }
        Step::Reopen(spill) => {
            if let Some((folder, saved)) = checkpoint(subjects, worker, spill) {
                *subjects = restored(&folder, &saved).unwrap();
                subjects.set_histories(true);
            }
        }
    }
}

/// Saves the index as for a checkpoint. Returns its folder and the saved form.
fn checkpoint(subjects: &mut Subjects, worker: &Worker, spill: bool) -> Option<(RunFolder, SavedSubjects)> {
    let capture = subjects.capture(spill, worker)?;
    let outcome = worker.submit(move || capture.finish(&|synced| synced).unwrap().unwrap());
    worker.drain();
    let mut out = Encoder::default();
    outcome.take().unwrap().encode(&mut out);
    let saved = SavedSubjects::decode(&mut Decoder(&out.0)).unwrap();
    Some((subjects.folder.clone().unwrap(), saved))
}

/// Restores the index with an empty cache, as a new process would.
fn restored(folder: &RunFolder, saved: &SavedSubjects) -> Result<Subjects, PathBuf> {
    let mut subjects = Subjects::new(Some(RunFolder {
        memory: MemoryBudget::new(512 * 1024),
        ..folder.clone()
    }));
    subjects.restore(saved).map(|()| subjects)
}

fn check(subjects: &mut Subjects, model: &Model, filter: &str) {
    assert_eq!(subjects.len(), model.len());
    for (subject, list) in model {
        let state = subjects.get(subject.as_bytes()).unwrap().unwrap();
        assert_eq!(
            (state.count, state.last.0),
            (list.len() as u64, *list.last().unwrap())
        );
        assert!(!state.last_stale && state.first_bound.0 <= list[0]);
        let oldest = subjects.oldest(subject.as_bytes());
        assert!(
            oldest == Some(Seq(list[0])) || oldest.is_none() && !subjects.has_histories,
            "{subject}: {oldest:?} of {list:?}"
        );
    }
    let filter = Filter::parse(filter.as_bytes()).unwrap();
    let expected: Vec<(String, u64)> = model
        .iter()
        .filter(|(s, _)| filter.matches(s.as_bytes()))
        .map(|(s, l)| (s.clone(), l.len() as u64))
        .collect();
    for after in ["", "a.b"] {
        let mut got = Vec::new();
        let each = &mut |text: &[u8], state: SubjectState| {
            got.push((String::from_utf8(text.to_vec()).unwrap(), state.count));
            ControlFlow::Continue(())
        };
        subjects.for_each(&filter, after.as_bytes(), each).unwrap();
        let rest: Vec<_> = expected
            .iter()
            .filter(|(s, _)| s.as_str() > after)
            .cloned()
            .collect();
        assert_eq!(got, rest, "{filter:?} after {after:?}");
    }
    for prefix in ["", "a", "a.", "a.b.", "b.c", "c"] {
        let matching = model.iter().filter(|(s, _)| s.starts_with(prefix));
        let expected: u64 = matching.map(|(_, l)| l.len() as u64).sum();
        assert_eq!(
            subjects.count_prefix(prefix.as_bytes()),
            Ok(expected),
            "{prefix:?}"
        );
    }
}

proptest! {
    #[test]
    fn agrees_with_a_map(on_disk: bool, steps in proptest::collection::vec(step(), 0..150), filter in prop_oneof![Just(">"), Just("a.*"), Just("a.>"), Just("*.b"), Just("a.b")]) {
        let worker = Worker::start().unwrap();
        let mut subjects = if on_disk { Subjects::new(Some(folder(&SimDisk::default()))) } else { Subjects::new(None) };
        subjects.set_histories(true);
        let mut model = Model::new();
        for (n, step) in steps.into_iter().enumerate() {
            apply(&mut subjects, &mut model, &worker, n as u64 + 1, step);
        }
        check(&mut subjects, &model, filter);
    }
}

fn name(n: u64) -> String {
    format!("region.{}.device.{:05}.temperature", n % 7, n * 7919 % 20_000)
}

/// Builds an index with many blocks in several runs.
fn many(folder: RunFolder, worker: &Worker) -> (Subjects, Model) {
    let mut subjects = Subjects::new(Some(folder));
    let mut model = Model::new();
    for n in 1..=20_000 {
        subjects.add(name(n).as_bytes(), Seq(n)).unwrap();
        model.entry(name(n)).or_default().push(n);
        if n % 2_000 == 0 {
            while !subjects.may_freeze() {
                worker.drain();
                subjects.collect(worker).unwrap();
            }
            subjects.freeze(worker);
        }
    }
    while subjects.is_busy() {
        worker.drain();
        subjects.collect(worker).unwrap();
    }
    (subjects, model)
}

#[test]
fn many_subjects_take_little_memory() {
    let (disk, worker) = (SimDisk::default(), Worker::start().unwrap());
    let (mut subjects, model) = many(folder(&disk), &worker);
    check(&mut subjects, &model, "region.3.>");
    assert_eq!(
        subjects.count_prefix(b"region.5.device.0"),
        Ok(model
            .iter()
            .filter(|(s, _)| s.starts_with("region.5.device.0"))
            .map(|(_, l)| l.len() as u64)
            .sum())
    );
    let (bytes, subjects) = (subjects.memory_bytes(), subjects.len());
    assert!(bytes < subjects * 4, "{bytes} bytes for {subjects} subjects");
}

#[test]
fn a_flipped_bit_is_noticed() {
    // Runs are mapped, and a simulated mapping does not show later changes.
    let (disk, dir): (Arc<dyn Disk>, _) = (Arc::new(crate::OsDisk), tempfile::tempdir().unwrap());
    let (folder, worker) = (
        RunFolder::new(&disk, dir.path(), MemoryBudget::new(512 * 1024), None),
        Worker::start().unwrap(),
    );
    let (mut subjects, model) = many(folder, &worker);
    for name in disk.list(dir.path()).unwrap() {
        let file = disk.open(&dir.path().join(name)).unwrap();
        let at = file.len().unwrap() / 2;
        let mut byte = [0];
        file.read_at(&mut byte, at).unwrap();
        file.write_at(&mut [std::io::IoSlice::new(&[byte[0] ^ 4])], at)
            .unwrap();
    }
    // Only lookups that read a damaged block fail; a cached block may still answer.
    let wrong = model
        .keys()
        .filter(|s| subjects.get(s.as_bytes()) == Err(Damaged))
        .count();
    assert!(wrong > 0 && wrong < model.len() / 10, "{wrong}");
    let all = Filter::parse(b">").unwrap();
    let each = &mut |_: &[u8], _| ControlFlow::Continue(());
    assert_eq!(subjects.for_each(&all, b"", each), Err(Damaged));
    subjects.reset(&worker);
    assert_eq!(subjects.len(), 0);
}

/// Flipping any byte of a run's file is detected, and a checkpoint whose run is missing cannot be restored.
#[test]
fn a_flipped_bit_in_a_run_that_a_checkpoint_names_is_noticed() {
    let (disk, worker) = (SimDisk::default(), Worker::start().unwrap());
    for vault in [None, Some(Vault::new(Zeroizing::new([7; 32]), Cipher::default()))] {
        let mut subjects = Subjects::new(Some(RunFolder {
            vault: vault.map(Arc::new),
            ..folder(&disk)
        }));
        subjects.start_numbers_after(
            disk.list(Path::new(DIR))
                .unwrap()
                .iter()
                .filter_map(|n| run_number(n))
                .max(),
        );
        (1..=900).for_each(|n| assert!(subjects.add(name(n).as_bytes(), Seq(n)).is_ok()));
        subjects.freeze(&worker);
        worker.drain();
        subjects.collect(&worker).unwrap();
        let (folder, saved) = checkpoint(&mut subjects, &worker, false).unwrap();
        assert!(saved.check(&folder).is_empty());
        let path = subjects.runs[0].path().to_owned();
        let len = usize::try_from(subjects.runs[0].len).unwrap();
        for byte in (0..len).step_by(7).chain(len - 64..len) {
            assert!(disk.flip(&path, byte, u8::try_from(byte % 8).unwrap()));
            assert_eq!(saved.check(&folder), std::slice::from_ref(&path), "byte {byte}");
            assert!(disk.flip(&path, byte, u8::try_from(byte % 8).unwrap()));
        }
        disk.rename(&path, &folder.path(99)).unwrap();
        assert!(restored(&folder, &saved).is_err());
        disk.rename(&folder.path(99), &path).unwrap();
        assert!(restored(&folder, &saved).is_ok());
    }
}

/// A table that is too large to be inline is copied to a run, which becomes obsolete with the next checkpoint.
#[test]
fn large_table_is_copied_and_the_previous_copy_retired() {
    let (disk, worker) = (SimDisk::default(), Worker::start().unwrap());
    let mut subjects = Subjects::new(Some(folder(&disk)));
    (1..=20_000).for_each(|n| assert!(subjects.add(name(n).as_bytes(), Seq(n)).is_ok()));
    let (_, first) = checkpoint(&mut subjects, &worker, false).unwrap();
    assert!(subjects.take_obsolete().is_empty());
    let (folder, second) = checkpoint(&mut subjects, &worker, false).unwrap();
    let obsolete = subjects.take_obsolete();
    assert_eq!(obsolete.len(), 1);
    assert!(first.names(0) && !second.names(0) && obsolete == [folder.path(0)]);
    disk.remove(&obsolete[0]).unwrap();
    assert_eq!(restored(&folder, &second).unwrap().len(), subjects.len());
    // When little changes, the table is spilled instead of copied.
    let (_, settled) = checkpoint(&mut subjects, &worker, true).unwrap();
    let (_, again) = checkpoint(&mut subjects, &worker, true).unwrap();
    assert!(settled.names(2) && again == settled);
}

#[test]
fn with_a_key_no_subject_is_on_disk() {
    let (disk, worker) = (SimDisk::default(), Worker::start().unwrap());
    let vault = Vault::new(Zeroizing::new([7; 32]), Cipher::default());
    let folder = RunFolder {
        vault: Some(Arc::new(vault)),
        ..folder(&disk)
    };
    let (subjects, model) = many(folder, &worker);
    for (subject, list) in &model {
        let state = subjects.get(subject.as_bytes()).unwrap();
        assert_eq!(state.map(|s| s.count), Some(list.len() as u64));
    }
    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(!names.is_empty());
    for name in names {
        let file = crate::disk::read_file(&disk, &Path::new(DIR).join(name)).unwrap();
        assert!(!file.windows(6).any(|w| w == b"device"));
    }
}

#[test]
fn dead_texts_are_compacted() {
    let mut subjects = Subjects::new(None);
    for n in 0..20_000u64 {
        let text = format!("subject.with.a.longer.name.{n}");
        subjects.add(text.as_bytes(), Seq(n + 1)).unwrap();
        if n >= 100 {
            let old = format!("subject.with.a.longer.name.{}", n - 100);
            subjects.remove(old.as_bytes(), [Seq(n - 99)]).unwrap();
        }
    }
    assert_eq!(subjects.len(), 100);
    let bytes = subjects.memory_bytes();
    assert!(bytes < 1_600_000, "{bytes}");
}

/// Covers each state of the worker: writing a table, merging, and with a checkpoint that refers to the output.
#[test]
fn reset_removes_unfinished_files() {
    for (tables, names) in [(1, false), (1, true), (9, false), (9, true)] {
        let (disk, worker) = (SimDisk::default(), Worker::start().unwrap());
        let mut subjects = Subjects::new(Some(folder(&disk)));
        for n in 1..=tables {
            assert!(subjects.add(name(n).as_bytes(), Seq(n)).is_ok());
            subjects.collect(&worker).unwrap();
            worker.drain();
            subjects.collect(&worker).unwrap();
            subjects.freeze(&worker);
        }
        let saved = names.then(|| checkpoint(&mut subjects, &worker, false));
        subjects.reset(&worker);
        worker.drain();
        if saved.is_some() {
            let _next = subjects.capture(false, &worker);
        }
        subjects
            .take_obsolete()
            .iter()
            .for_each(|path| disk.remove(path).unwrap());
        assert_eq!(
            disk.list(Path::new(DIR)).unwrap(),
            Vec::<String>::new(),
            "{tables} {names}"
        );
    }
}
