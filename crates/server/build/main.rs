//! The server's build script.

#![expect(clippy::print_stdout, reason = "cargo reads its instructions from there")]

mod commit;

fn main() {
    commit::export();
}
