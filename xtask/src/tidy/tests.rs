//! Each rule on the smallest text that breaks it and the nearest that does not. Reads no file of the checkout.

use super::{Finding, edges, exceptions, layout, source};
use crate::workspace::Package;

const PLACE: &str = concat!("/ho", "me/someone");

fn rules(path: &str, text: &str) -> Vec<(&'static str, usize)> {
    let findings = source::check(path, text);
    findings.into_iter().map(|f| (f.rule, f.line)).collect()
}

fn code(body: &str) -> Vec<(&'static str, usize)> {
    rules("crates/x/src/lib.rs", &format!("//! A file.\n{body}"))
}

#[test]
fn files_begin_with_their_purpose() {
    assert_eq!(
        rules("crates/x/src/lib.rs", "use std::fs;\n"),
        [("first-line", 1)]
    );
    assert_eq!(code("use std::fs;\n"), []);
    assert_eq!(rules("crates/x/notes.md", "text\n"), []);
}

#[test]
fn length_counts_no_tests() {
    let long = "fn f() {}\n".repeat(600);
    assert_eq!(code(&long), [("length", 1)]);
    assert_eq!(rules("crates/x/src/tests.rs", &format!("//! T.\n{long}")), []);
    assert_eq!(rules("tests/core/a.rs", &format!("//! T.\n{long}")), []);
    assert_eq!(
        rules("crates/x/src/e.rs", &format!("//! Generated from it.\n{long}")),
        []
    );
    let short = "fn f() {}\n".repeat(550);
    assert_eq!(
        code(&format!("{short}#[cfg(test)]\nmod tests {{\n{short}}}\n")),
        []
    );
    assert_eq!(
        code(&format!("{short}#[cfg(test)]\nmod tests;\n{short}")),
        [("length", 1)]
    );
}

#[test]
fn shipped_code_handles_files_through_one_crate() {
    assert_eq!(code("std::fs::write(path, secret)?;\n"), [("private-file", 2)]);
    assert_eq!(code("// Public: a pid.\nstd::fs::write(path, pid)?;\n"), []);
    assert_eq!(code("private::write(path, secret)?;\n"), []);
    assert_eq!(code("fs::read_to_string(path)?;\n"), [("user-file", 2)]);
    assert_eq!(rules("xtask/src/a.rs", "//! T.\nFile::create(path)?;\n"), []);
}

#[test]
fn only_tests_need_a_reason_to_sleep() {
    assert_eq!(code("std::thread::sleep(d);\n"), []);
    let test = |body: &str| rules("tests/a.rs", &format!("//! T.\n\n{body}"));
    assert_eq!(test("sleep(d).await;\n"), [("wait", 3)]);
    assert_eq!(test("// Nothing may arrive meanwhile.\nsleep(d).await;\n"), []);
}

#[test]
fn folders_have_a_limited_number_of_source_files() {
    let files =
        |folder: &str, count: usize| (0..count).map(|n| format!("{folder}/{n}.rs")).collect::<Vec<_>>();
    let mut paths = [files("a", 17), files("a/b", 18)].concat();
    paths.push("a/notes.md".to_owned());
    let findings = layout::folders(&paths);
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].path, "a/b");
}

#[test]
fn channels_have_a_bound_or_a_reason() {
    assert_eq!(code("let c = mpsc::unbounded_channel();\n"), [("unbounded", 2)]);
    assert_eq!(code("let c = std::sync::mpsc::channel();\n"), [("unbounded", 2)]);
    assert_eq!(code("let c = unbounded();\n"), [("unbounded", 2)]);
    assert_eq!(code("// unbounded: one per file\nlet c = mpsc::channel();\n"), []);
    assert_eq!(code("let c = mpsc::channel(8);\n"), []);
    assert_eq!(code("let c = mpsc::channel::<u8>(8);\n"), []);
    assert_eq!(code("let c = mpsc::channel::<u8>();\n"), [("unbounded", 2)]);
    assert_eq!(rules("tests/a.rs", "//! T.\nlet c = mpsc::channel();\n"), []);
}

#[test]
fn prints_are_for_tests() {
    assert_eq!(code("fn f() { println!(\"x\"); }\n"), [("print", 2)]);
    assert_eq!(code("#[cfg(test)]\nmod tests {\n    println!();\n}\n"), []);
    assert_eq!(
        code("#[cfg(test)]\nmod tests {\n}\nfn f() { eprintln!(); }\n"),
        [("print", 5)]
    );
    assert_eq!(code("// println!() is not for us\nlet s = \"println!\";\n"), []);
    assert_eq!(
        rules("crates/x/src/tests.rs", "//! T.\ndbg!(1);\n"),
        [("print", 2)]
    );
}

#[test]
fn paths_of_one_machine() {
    assert_eq!(code(&format!("let p = \"{PLACE}\";\n")), [("path", 2)]);
    assert_eq!(
        rules("crates/x/README.md", &format!("in {PLACE}\n")),
        [("path", 1)]
    );
    assert_eq!(rules("crates/x/README.md", &format!("in a{PLACE}\n")), []);
}

#[test]
fn unfinished_code() {
    assert_eq!(code("fn f() { todo!() }\n"), [("unfinished", 2)]);
    assert_eq!(code("fn f() { unimplemented!() }\n"), [("unfinished", 2)]);
    assert_eq!(code("// todo!\n"), []);
}

#[test]
fn log_levels_that_release_builds_drop() {
    assert_eq!(code("fn f() { tracing::debug!() }\n"), [("log", 2)]);
    assert_eq!(code("use tracing::trace;\n"), [("log", 2)]);
    assert_eq!(code("fn f() { natterjack_net::debug!() }\n"), []);
}

#[test]
fn pointers_live_in_one_file() {
    let body = "//! A file.\nunsafe { f() }\n";
    assert_eq!(rules("crates/x/src/lib.rs", body), [("unsafe", 2)]);
    assert_eq!(rules("crates/store/src/segment/map.rs", body), []);
}

fn edges_of(path: &str, manifest: &str) -> Vec<(&'static str, usize)> {
    let package = Package {
        name: "x".into(),
        path: path.into(),
        manifest: manifest.parse().unwrap(),
    };
    let findings = edges::check(&package, manifest);
    findings.into_iter().map(|f| (f.rule, f.line)).collect()
}

#[test]
fn edges_are_those_of_the_table() {
    let lints = "lints.workspace = true\n";
    let with = |dependencies: &str| format!("{lints}{dependencies}");
    let subject = with("[dependencies]\nnatterjack-subject.workspace = true\n");
    assert_eq!(edges_of("crates/jsapi", &subject), []);
    assert_eq!(edges_of("crates/proto", &subject), [("edge", 3)]);
    assert_eq!(edges_of("crates/unheard-of", &subject), [("edge", 1)]);
    assert_eq!(edges_of("tests", &subject), []);
    let of_target = with("[target.'cfg(unix)'.dependencies]\nnatterjack-subject = \"1\"\n");
    assert_eq!(edges_of("crates/conf", &of_target), [("edge", 3)]);
    let of_tests = with("[dev-dependencies]\nnatterjack-store.workspace = true\n");
    assert_eq!(edges_of("crates/proto", &of_tests), []);
    let tokio = with("[dependencies]\ntokio = \"1\"\n");
    assert_eq!(edges_of("crates/store", &tokio), [("edge", 3)]);
    assert_eq!(edges_of("crates/server", &tokio), []);
    let openraft = with("[dependencies]\nopenraft = \"1\"\n");
    assert_eq!(edges_of("crates/sim", &openraft), []);
    assert_eq!(edges_of("crates/server", &openraft), [("edge", 3)]);
    assert_eq!(edges_of("crates/proto", "[dependencies]\n"), [("lints", 1)]);
}

#[test]
fn crates_bring_their_files_and_the_top_level_stays_small() {
    let root = tempfile::tempdir().unwrap();
    let write = |path: &str, text: &str| {
        let path = root.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    write("crates/x/README.md", "");
    let missing = layout::package(root.path(), "crates/x");
    assert_eq!(missing.len(), 1);
    assert_eq!(missing[0].path, "crates/x/LICENSE");
    assert_eq!(layout::package(root.path(), "xtask"), []);

    write(".hidden", "");
    write("notes.txt", "");
    let top = layout::top_level(root.path()).unwrap();
    assert_eq!(top.len(), 1);
    assert_eq!(top[0].path, "notes.txt");

    assert_eq!(layout::named_files(root.path()).len(), 1);
    write(
        "crates/README.md",
        "see `x/README.md`, `x/gone.rs` and `f.rs`\n`crates/x/README.md`\n",
    );
    let named = layout::named_files(root.path());
    assert_eq!(named.len(), 1);
    assert!(named[0].text.contains("x/gone.rs"));
}

#[test]
fn names_in_backticks() {
    let text = "a `b/c.rs` d `e.rs`\n`f/{g,h}.rs` `i/j.md`\n";
    assert_eq!(layout::names(text), [(1, "b/c.rs"), (2, "i/j.md")]);
}

#[test]
fn exceptions_only_shrink() {
    let finding = Finding::new("length", "a.rs", 1, "long");
    let list = "# why\nlength a.rs one table in one place\n";
    assert_eq!(exceptions::apply("list", list, vec![finding.clone()]), []);
    let unused = exceptions::apply("list", list, Vec::new());
    assert_eq!((unused.len(), unused[0].line), (1, 2));
    let without_reason = exceptions::apply("list", "length a.rs\n", vec![finding]);
    assert_eq!(without_reason.len(), 2);
}

#[test]
fn parameters_are_no_tuples() {
    assert_eq!(code("fn f((a, b): (u8, u8), c: u8) {}\n"), [("tuple", 2)]);
    assert_eq!(
        code("fn f<T: Fn(u8) -> u8>(\n    a: T,\n    b: &(u8, T),\n) {}\n"),
        [("tuple", 4)]
    );
    assert_eq!(
        code("fn f(a: &(dyn Fn(u8, u8) + Send), b: Vec<(u8, u8)>, c: ()) -> (u8, u8) {}\n"),
        []
    );
    assert_eq!(code("let f = |(a, b): (u8, u8)| a + b;\n"), []);
    assert_eq!(
        code("#[cfg(test)]\nmod tests {\n    fn f(a: (u8, u8)) {}\n}\n"),
        []
    );
}

#[test]
fn items_are_neither_deprecated_nor_hidden() {
    let item = |attribute: &str| code(&format!("#[{attribute}]\npub fn f() {{}}\n"));
    assert_eq!(item("deprecated"), [("deprecated", 2)]);
    assert_eq!(item("deprecated(note = \"use g\")"), [("deprecated", 2)]);
    assert_eq!(item("cfg_attr(unix, deprecated)"), [("deprecated", 2)]);
    assert_eq!(item("expect(unused, deprecated)"), []);
    assert_eq!(item("doc(hidden)"), [("hidden", 2)]);
    assert_eq!(
        item("cfg_attr(not(feature = \"fuzz\"), doc(hidden))"),
        [("hidden", 2)]
    );
    assert_eq!(item("doc(inline)"), []);
    assert_eq!(code("#![doc(hidden)]\n"), [("hidden", 2)]);
}

#[test]
fn crates_have_no_modules_for_old_programs() {
    assert_eq!(rules("crates/x/src/compat.rs", "//! T.\n"), [("compat", 1)]);
    assert_eq!(rules("crates/x/src/compat/mod.rs", "//! T.\n"), [("compat", 1)]);
    assert_eq!(rules("tests/tests/storage/compat.rs", "//! T.\n"), []);
}
