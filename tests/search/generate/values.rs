//! Seeded values: ordinary ones that a server accepts, and odd ones at and beyond its limits.

use natterjack_tests::Noise;
use serde_json::{Value, json};

use crate::step::{NOT_UTF8, RAW, SOON};

/// Streams of the tenant, called `S0` and so on. `S0` stores the subjects `s0.>`.
pub(crate) const STREAMS: usize = 6;
/// Consumers of each stream, called `c0` and so on.
pub(crate) const CONSUMERS: usize = 4;

/// Protocol lines that publish in the bystander's account if a server writes them to a route, with or without headers.
const INJECTIONS: [&str; 2] = [
    "out.x 12 12\r\nNATS/1.0\r\n\r\n\r\nRMSG B payments 6\r\nfrom A\r\nHMSG A out.y",
    "out.x 0\r\n\r\nRMSG B payments 6\r\nfrom A\r\nRMSG A out.y",
];
/// Subjects that a server interprets, or that lead back into a stream.
#[rustfmt::skip]
pub(crate) const SPECIAL_SUBJECTS: &[&str] = &[
    "$JS.API.STREAM.DELETE.{O}", "$JS.API.STREAM.PURGE.{S}", "$JS.API.INFO", "$JS.API.CONSUMER.MSG.NEXT.{S}.{c}",
    "$JS.API.DIRECT.GET.{S}.{s}.a.1", "$JS.hub.API.STREAM.NAMES", "$JS.ACK.{S}.{c}.1.1.1.1.0", "$JS.ACK.{S}.{c}.1.1.1.1.0@",
    "$JS.ACK.{S}.{c}.1.1.1.1.0@payments", "$JS.ACK.", "$JS.FC.{S}.{c}.x", "$JS.EVENT.ADVISORY.API", "$JS.SNAPSHOT.ACK.{S}.x.1.1",
    "$SYS.REQ.USER.INFO", "$SYS.REQ.ACCOUNT.B.CONNZ", "$NRG.NJ.announce", "$JSC.R.x", "_R_.x", "_R_.", "_GR_.", "_GR_.abcdef.abcdef.x",
    "$GR.x", "$KV.b.k", "$MQTT.msgs.x", "payments", "{s}.a.1", "{o}.a.1", "$FI", ".$FI", "+", "|", "@",
];
#[rustfmt::skip]
const FRAGMENTS: &[&str] = &[
    "", " ", "a b", "\t", "\r", "\n", "\r\n", "\0", "\x0b", "\x0c", "\x7f", "\u{85}", "\u{a0}", "\u{2028}", "é", "😀", NOT_UTF8, "\"", "\\",
    "*", ">", ".", "..", ".*", ".>", ".>.x", "*.*", "*.*.*", "*x", "/", "../../x", "%s", "@", "$0", "$1", "$9", "{{", "{{}}", "$JS.API.>",
    "$JS.EVENT.>", "$SYS.>", "in.>", "out.>", "\x1b[2J",
];
#[rustfmt::skip]
const TRANSFORMS: &[&str] = &[
    "wildcard(#)", "partition(#)", "partition(#,1)", "partition(3,#)", "random(#)", "split(1,a)", "split(#,-)", "split(1,)",
    "splitFromLeft(1,#)", "splitFromRight(1,#)", "sliceFromLeft(1,#)", "sliceFromRight(1,#)", "left(1,#)", "right(1,#)",
];
#[rustfmt::skip]
const ODD_TIMES: &[&str] = &[
    "0001-01-01T00:00:00Z", "0000-01-01T00:00:00+23:59", "1677-09-21T00:12:43.145224192Z", "1677-09-21T00:12:43.145224193Z",
    "1969-12-31T23:59:59.999999999Z", "1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000000001Z", "2262-04-11T23:47:16.854775807Z",
    "2262-04-11T23:47:16.854775806Z", "2262-04-11T23:47:17Z", "9999-12-31T23:59:59.999999999-23:59", "9999-12-31T23:59:59Z",
    "2024-02-30T00:00:00Z", "2024-01-01T23:59:60Z", "2024-01-01T00:00:00.99999999999999999999999Z", "",
];
#[rustfmt::skip]
const ODD_DURATIONS: &[&str] = &[
    "#", "#ns", "#s", "#h", "0s", "-1s", "1ns", "2562047h47m16.854775807s", "-2562047h47m16.854775808s", "2562047h", "2562048h",
    "0.99999999999999999999999h", "1193046h28m16s", ".s", "never",
];

/// Makes values for one stream and consumer.
#[derive(Debug)]
pub(crate) struct Values {
    pub(crate) noise: Noise,
    pub(crate) stream: usize,
    pub(crate) consumer: usize,
    pub(crate) servers: usize,
}

impl Values {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.noise.below(bound)
    }

    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Fills in the stream's name `{S}` and first token `{s}`, another stream's `{O}` and `{o}`, and the consumer `{c}`.
    pub(crate) fn expand(&mut self, template: &str) -> String {
        if !template.contains('{') {
            return template.to_owned();
        }
        let other = if self.stream > 0 && self.chance(60) {
            0
        } else {
            (self.stream + 1 + self.below(STREAMS - 1)) % STREAMS
        };
        template
            .replace("{S}", &format!("S{}", self.stream))
            .replace("{s}", &format!("s{}", self.stream))
            .replace("{O}", &format!("S{other}"))
            .replace("{o}", &format!("s{other}"))
            .replace("{c}", &format!("c{}", self.consumer))
    }

    pub(crate) fn one_of(&mut self, templates: &[&str]) -> String {
        let template = self.pick(templates);
        self.expand(template)
    }

    /// One of the subjects that the stream stores.
    pub(crate) fn subject(&mut self) -> String {
        let (letter, digit) = (self.pick(&["a", "a", "b", "c"]), self.below(3));
        format!("s{}.{letter}.{digit}", self.stream)
    }

    /// A number next to a power of two or the end of an integer type, within `min..=max`.
    pub(crate) fn extreme(&mut self, min: i128, max: i128) -> i128 {
        let edge = match self.below(10) {
            0..=3 => max,
            4 => min,
            5 => 0,
            6 => 1 << 63,
            _ => 1 << self.pick(&[8, 16, 24, 31, 32, 32, 40, 48, 53, 56, 60, 62, 62]),
        };
        (edge + self.pick(&[0, 0, 0, -1, -1, 1, -2, -5, -20])).clamp(min, max)
    }

    pub(crate) fn unsigned(&mut self) -> u64 {
        u64::try_from(self.extreme(0, u64::MAX.into())).unwrap_or_default()
    }

    pub(crate) fn signed(&mut self) -> i64 {
        i64::try_from(self.extreme(i64::MIN.into(), i64::MAX.into())).unwrap_or_default()
    }

    /// An extreme number as text, of any type or none.
    pub(crate) fn odd_number(&mut self) -> String {
        match self.below(10) {
            0..=3 => self.unsigned().to_string(),
            4..=7 => self.signed().to_string(),
            8 => "9".repeat(self.pick(&[20, 40, 3000])),
            _ => self.one_of(&[
                "18446744073709551616",
                "-0",
                "1e3",
                "1.5",
                "1e400",
                "+1",
                "0x10",
                "007",
            ]),
        }
    }

    /// One of `templates`, with an extreme number for `#`.
    pub(crate) fn with_number(&mut self, templates: &[&str]) -> String {
        self.one_of(templates).replace('#', &self.odd_number())
    }

    pub(crate) fn time(&mut self) -> String {
        self.one_of(&["2020-01-01T00:00:00Z", "2100-01-01T00:00:00+02:00", SOON])
    }

    pub(crate) fn odd_time(&mut self) -> String {
        self.one_of(ODD_TIMES)
    }

    pub(crate) fn odd_duration(&mut self) -> String {
        self.with_number(ODD_DURATIONS)
    }

    /// A subject transform's destination with extreme arguments, or a long result.
    pub(crate) fn odd_destination(&mut self) -> String {
        let call = self.one_of(TRANSFORMS);
        let argument = if self.chance(30) {
            self.below(4).to_string()
        } else {
            self.odd_number()
        };
        let call = format!(".{{{{{}}}}}", call.replace('#', &argument));
        let start = self.one_of(&["out", "{s}"]);
        format!("{start}{}.>", call.repeat(self.pick(&[1, 1, 1, 1, 2, 200])))
    }

    /// Odd text in place of `ordinary`.
    pub(crate) fn odd_text(&mut self, ordinary: &str) -> String {
        let stem = ordinary.trim_end_matches(['>', '*', '.']);
        match self.below(20) {
            0..=3 => self.one_of(&INJECTIONS),
            4..=7 => {
                let bytes = self.pick(&[
                    250, 256, 1020, 3000, 4090, 33_000, 65_530, 70_000, 70_000, 300_000,
                ]);
                let piece = self.pick(&["x", "x", "x", "xx.x", "é", ".*"]);
                let dot = self.pick(&[".", ".", ""]);
                format!("{stem}{dot}x{}", piece.repeat(bytes / piece.len()))
            }
            8..=10 => self.one_of(SPECIAL_SUBJECTS),
            11..=13 => self.one_of(FRAGMENTS),
            14..=16 => format!("{stem}{}", self.one_of(FRAGMENTS)),
            17..=18 => format!("{stem}.x{}y", self.one_of(FRAGMENTS)),
            _ => self.odd_number(),
        }
    }

    /// Odd text that fits in the client's own protocol line.
    pub(crate) fn odd_subject(&mut self, ordinary: &str) -> String {
        let mut text = self.odd_text(ordinary).replace([' ', '\t', '\r', '\n'], "");
        text.truncate(text.floor_char_boundary(self.pick(&[300, 3900, 4040])));
        if text.is_empty() { ".".to_owned() } else { text }
    }

    /// A JSON value of any type.
    pub(crate) fn misfit(&mut self) -> Value {
        match self.below(7) {
            0 => Value::Null,
            1 => json!([null]),
            2 => json!({}),
            3 => json!(true),
            4 => json!("1"),
            5 => json!(format!("{RAW}{}{}", "[".repeat(9000), "]".repeat(9000))),
            _ => json!(format!("{RAW}{}", self.odd_number())),
        }
    }
}
