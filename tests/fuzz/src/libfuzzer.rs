//! The entry points of libFuzzer.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::{fs, io};

use crate::Target;
use crate::seeds::Seeds;

/// libFuzzer refuses longer dictionary entries.
const WORD_BYTES_MAX: usize = 64;
/// Dictionary entries for the largest numbers, in decimal and as varints.
const EXTREMES: &str = r#""18446744073709551615"
"9223372036854775807"
"-9223372036854775808"
"4294967295"
"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"
"\xff\xff\xff\xff\xff\xff\xff\xff\x7f"
"\xff\xff\xff\xff\xff\xff\xff\xff\x3f"
"#;

static TARGET: OnceLock<&Target> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: start(), |input: &[u8]| TARGET.wait().run(input));

fn start() {
    let Some(target) = Target::selected() else {
        std::process::exit(0);
    };
    write_seeds(TARGET.get_or_init(|| target)).expect("the working directory is writable");
}

/// Writes the folder `seeds` and the file `dictionary`, which libFuzzer reads next.
fn write_seeds(target: &Target) -> io::Result<()> {
    let seeds = Seeds::of(target);
    let _absent = fs::remove_dir_all("seeds");
    fs::create_dir("seeds")?;
    let mut dictionary = String::new();
    for (number, input) in seeds.inputs.iter().enumerate() {
        fs::write(format!("seeds/{number}"), input)?;
        if (2..WORD_BYTES_MAX).contains(&input.len()) && !input.contains(&b' ') {
            let escaped: String = input.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            let _infallible = writeln!(dictionary, "\"{escaped}\"");
        }
    }
    fs::write("dictionary", dictionary + EXTREMES)
}
