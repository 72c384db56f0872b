//! Runs each target over its seeds and the inputs of earlier findings, and checks the harness itself.

use std::panic::catch_unwind;

use crate::seeds::{self, Seeds};
use crate::{MEMORY_BYTES_MAX, TARGETS, Target, certificate, files, tier};

#[test]
fn every_target_passes_its_seeds_and_earlier_findings() {
    for target in TARGETS {
        for input in Seeds::of(target).inputs {
            let outcome = catch_unwind(|| target.run(&input));
            assert!(
                outcome.is_ok(),
                "{} fails on {}",
                target.name,
                input.escape_ascii()
            );
        }
    }
}

#[test]
fn every_folder_of_findings_belongs_to_a_target() {
    for folder in std::fs::read_dir(seeds::root().join("tests/fuzz/regressions")).unwrap() {
        Target::named(folder.unwrap().file_name().to_str().unwrap());
    }
}

#[test]
#[should_panic(expected = "0 bytes of input allocated")]
fn a_large_allocation_is_a_finding() {
    let allocate = |_: &[u8]| {
        drop(std::hint::black_box(vec![
            0u8;
            usize::try_from(MEMORY_BYTES_MAX)
                .unwrap()
                + 1
        ]))
    };
    Target::new("large", allocate, |_| {}).run(b"");
}

#[test]
fn a_mutated_certificate_gets_past_the_signatures() {
    let mut chain = certificate::constrained_chain().unwrap();
    let label = chain.windows(3).position(|name| name == b"*.a").unwrap();
    chain[label] = b'x';
    assert!(certificate::verify(&chain));
    chain[label + 2] = b'c';
    assert!(!certificate::verify(&chain), "the name is not permitted");
}

#[test]
fn the_binary_state_of_a_consumer_is_reached() {
    let seed = files::exact_state_seed();
    assert!(files::exact_state(&seed));
    assert!(!files::exact_state(&seed[..seed.len() - 1]));
}

#[test]
fn a_tier_object_gets_past_the_checksums() {
    assert_eq!(tier::piece(&tier::block_seed(), &tier::ONE_BLOCK).len(), 3);
    assert!(tier::is_content(&minlz::s2::encode(b"")));
}

#[test]
fn literals_are_taken_from_source() {
    let source = br##"f('"', b"a\r\n\x00\"", r#"{"b":"\n"}"#, "c\\")"##;
    assert_eq!(
        seeds::literals(source),
        [&b"a\r\n\0\""[..], br#"{"b":"\n"}"#, b"c\\"]
    );
}
