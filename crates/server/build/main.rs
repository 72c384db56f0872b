//! The server's build script.

#![expect(clippy::print_stdout, reason = "cargo reads its instructions from there")]

mod commit;
mod link_order;

fn main() -> std::io::Result<()> {
    commit::export();
    link_order::apply()
}
