//! Tests of accepted and rejected inputs. The error texts were recorded from `nats-server -t`.

use std::collections::BTreeMap;

use super::*;

fn tree(text: &str) -> BTreeMap<String, Value> {
    parse(text, "c.conf", &mut NoSource).unwrap_or_else(|e| panic!("{text:?}: {e}"))
}

fn parse_error(text: &str) -> String {
    parse(text, "c.conf", &mut NoSource)
        .map_or_else(|e| e.to_string(), |tree| panic!("{text:?} gave {tree:?}"))
}

fn kind(text: &str) -> Kind {
    tree(&format!("k: {text}\n"))["k"].kind.clone()
}

#[test]
fn scalars() {
    for (text, expected) in [
        ("1", Kind::Integer(1)),
        ("-1", Kind::Integer(-1)),
        ("1k", Kind::Integer(1_000)),
        ("1KB", Kind::Integer(1_024)),
        ("2m", Kind::Integer(2_000_000)),
        ("1gib", Kind::Integer(1 << 30)),
        ("10Gi", Kind::Integer(10 << 30)),
        ("1.5", Kind::Float(1.5)),
        ("yes", Kind::Bool(true)),
        ("OFF", Kind::Bool(false)),
        ("10s", Kind::Text("10s".into())),
        ("1h30m", Kind::Text("1h30m".into())),
        ("127.0.0.1:4222", Kind::Text("127.0.0.1:4222".into())),
        ("\"a\\tb\\x41\"", Kind::Text("a\tbA".into())),
        ("'a\\tb'", Kind::Text("a\\tb".into())),
        ("foo", Kind::Text("foo".into())),
        ("$2a$11$abc", Kind::Text("$2a$11$abc".into())),
        ("2020-01-01T00:00:00Z", Kind::Time("2020-01-01T00:00:00Z".into())),
    ] {
        assert_eq!(kind(text), expected, "{text}");
    }
}

#[test]
fn separators_comments_and_braces() {
    for text in [
        "a = 1\nb: 2\nc 3",
        "a=1;b=2,c=3",
        "{ a: 1, b: 2, c: 3 }",
        "{\"a\": 1,\n \"b\": 2, 'c': 3}",
        "# x\na 1 // y\nb 2 # z\nc 3",
    ] {
        let tree = tree(text);
        let values: Vec<_> = ["a", "b", "c"].iter().map(|k| tree[*k].kind.clone()).collect();
        assert_eq!(
            values,
            [Kind::Integer(1), Kind::Integer(2), Kind::Integer(3)],
            "{text}"
        );
    }
}

#[test]
fn nesting_and_lists() {
    let tree = tree("a { b { c: [1, 2,\n 3\n 4 ] }\n d [ {x: 1}, {x: 2} ] }");
    let a = tree["a"].as_map().unwrap();
    assert_eq!(a["b"].as_map().unwrap()["c"].as_list().unwrap().len(), 4);
    assert_eq!(a["d"].as_list().unwrap().len(), 2);
}

#[test]
fn blocks() {
    assert_eq!(kind("(\nabc\n def)\n)"), Kind::Text("\nabc\n def)\n".into()));
}

/// Files and environment of a test.
#[derive(Default)]
struct FakeSource {
    files: BTreeMap<String, String>,
    environment: BTreeMap<String, String>,
}

impl FakeSource {
    fn new(files: &[(&str, &str)], environment: &[(&str, &str)]) -> Self {
        let owned = |list: &[(&str, &str)]| {
            let pair = |(k, v): &(&str, &str)| ((*k).to_owned(), (*v).to_owned());
            list.iter().map(pair).collect()
        };
        Self {
            files: owned(files),
            environment: owned(environment),
        }
    }
}

impl Source for FakeSource {
    fn include(&mut self, from: &str, path: &str) -> Result<(String, String), String> {
        let path = include_path(from, path);
        match self.files.get(&path) {
            Some(text) => Ok((path, text.clone())),
            None if path == "." => Err("read .: is a directory".into()),
            None => Err(format!("open {path}: no such file or directory")),
        }
    }

    fn env(&self, name: &str) -> Option<String> {
        self.environment.get(name).cloned()
    }
}

#[test]
fn variables_from_inner_to_outer_then_environment() {
    let mut source = FakeSource::new(
        &[("inc.conf", "inner: 7\nother: $SIZE")],
        &[("SIZE", "1KB"), ("LIST", "[$SIZE , b]")],
    );
    let text = "TOP: 5\na { TOP: 6, b: $TOP }\nc: $TOP\nd: $SIZE\ne: $LIST\ninclude ./inc.conf;\n";
    let tree = parse(text, "c", &mut source).unwrap();
    assert_eq!(tree["a"].as_map().unwrap()["b"].kind, Kind::Integer(6));
    assert_eq!(tree["c"].kind, Kind::Integer(5));
    assert_eq!(tree["d"].kind, Kind::Integer(1024));
    assert_eq!(tree["e"].as_list().unwrap()[0].kind, Kind::Integer(1024));
    assert_eq!(tree["inner"].kind, Kind::Integer(7));
    assert_eq!(&*tree["inner"].at.file, "inc.conf");
    assert_eq!(tree["other"].kind, Kind::Integer(1024));
    assert!(tree["TOP"].used.get() && !tree["d"].used.get());
}

#[test]
fn include_and_variable_cycles_are_refused() {
    let files = [("a.conf", "include b.conf"), ("b.conf", "include a.conf")];
    let mut source = FakeSource::new(&files, &[("A", "$B"), ("B", "{x: $A }")]);
    let text = parse("include a.conf", "c", &mut source).unwrap_err().to_string();
    assert!(
        text.ends_with("error parsing include file 'a.conf', a.conf includes itself"),
        "{text}"
    );
    let text = parse("include c", "c", &mut FakeSource::new(&[("c", "x: 1")], &[]))
        .unwrap_err()
        .to_string();
    assert_eq!(text, "error parsing include file 'c', c includes itself");
    let deep: Vec<(String, String)> = (0..20)
        .map(|n| (n.to_string(), format!("include '{}'", n + 1)))
        .collect();
    let deep: Vec<(&str, &str)> = deep
        .iter()
        .map(|(name, text)| (name.as_str(), text.as_str()))
        .collect();
    let text = parse("include '0'", "c", &mut FakeSource::new(&deep, &[]))
        .unwrap_err()
        .to_string();
    assert!(text.ends_with("includes are nested too deeply"), "{text}");
    let text = parse("x: $A", "c", &mut source).unwrap_err().to_string();
    assert!(text.ends_with("variable reference cycle for 'A'"), "{text}");
}

#[test]
fn values_have_the_position_of_their_key() {
    let tree = tree("a: 1\n  \"b\": { c: 2 }\n");
    let at = |v: &Value| (v.at.line, v.at.column);
    assert_eq!(at(&tree["a"]), (1, 0));
    assert_eq!(at(&tree["b"]), (2, 4));
    assert_eq!(at(&tree["b"].as_map().unwrap()["c"]), (2, 10));
}

#[test]
fn deep_nesting_is_refused() {
    assert!(parse_error(&"a {".repeat(10_000)).contains("nested too deeply"));
    assert!(parse_error(&format!("a: {}", "[".repeat(10_000))).contains("nested too deeply"));
}

#[test]
fn variables_cannot_nest_or_multiply_without_bound() {
    let error = parse_error(&format!("a: 1\n{}", "a: [$a]\n".repeat(200)));
    assert_eq!(
        error,
        "Parse error on line 130: 'variable a makes the configuration nested too deeply'"
    );
    let error = parse_error(&format!("a: 1\n{}", "a: [$a, $a]\n".repeat(20)));
    assert!(
        error.ends_with("variable a makes the configuration too large'"),
        "{error}"
    );
    let users = "{user: u, permissions: $P}\n".repeat(100);
    tree(&format!(
        "P: {{publish: [{}]}}\nusers: [{users}]",
        "a.b,".repeat(1000)
    ));
}

fn unescape(field: &str) -> String {
    let mut out = String::new();
    let mut rest = field.chars();
    while let Some(c) = rest.next() {
        out.push(match c {
            '\\' => match rest.next() {
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('0') => '\0',
                other => other.unwrap(),
            },
            c => c,
        });
    }
    out
}

/// Whether `answer` is a parser error, as opposed to an error about what the keys mean.
fn is_parser_error(answer: &str) -> bool {
    let starts = [
        "Parse error",
        "variable reference",
        "error parsing include",
        "integer ",
        "float ",
        "expected Zulu",
        "config is invalid",
        "m.conf: config has no",
    ];
    starts.iter().any(|start| answer.starts_with(start))
}

/// Whether our outcome matches nats-server's `answer`: the same digest or the same error. If nats-server rejects
/// unknown keys, our tree must have them at the same positions.
fn agrees(outcome: &Result<BTreeMap<String, Value>, Error>, answer: &str) -> bool {
    match outcome {
        Err(error) => answer == error.to_string(),
        Ok(tree) => {
            if let Some(digest) = answer.strip_prefix("ok ") {
                return super::digest(tree) == digest;
            }
            let places: Vec<String> = tree
                .iter()
                .filter(|(_, value)| !value.used.get())
                .map(|(key, v)| {
                    format!(
                        "{}:{}:{}: unknown field \"{key}\"",
                        v.at.file, v.at.line, v.at.column
                    )
                })
                .collect();
            let simple = |line: &&str| line.contains("unknown field") && !line.contains('\\');
            !is_parser_error(answer)
                && answer
                    .split(" | ")
                    .filter(simple)
                    .all(|l| places.iter().any(|p| p == l))
        }
    }
}

#[test]
fn results_match_nats_server() {
    let mut mismatches = Vec::new();
    let lines: Vec<&str> = include_str!("../testdata/verdicts.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    for line in &lines {
        let fields: Vec<String> = line.split('\t').map(unescape).collect();
        let mut source = FakeSource::default();
        for extra in &fields[1..fields.len() - 1] {
            let (name, value) = extra[1..].split_once('=').unwrap();
            let into = if extra.starts_with('$') {
                &mut source.environment
            } else {
                &mut source.files
            };
            into.insert(name.to_owned(), value.to_owned());
        }
        let answer = fields.last().unwrap();
        let outcome = parse(&fields[0], "m.conf", &mut source);
        if !agrees(&outcome, answer) {
            mismatches.push(format!(
                "{:?}\n  nats-server: {answer}\n  ours: {outcome:?}",
                fields[0]
            ));
        }
    }
    assert!(lines.len() > 400, "{} cases", lines.len());
    let n = mismatches.len();
    assert!(
        mismatches.is_empty(),
        "{n} of {} differ:\n{}",
        lines.len(),
        mismatches.join("\n")
    );
}

#[test]
fn committed_corpus_passes() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus");
    let mut files = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        fuzz_one(&std::fs::read(entry.unwrap().path()).unwrap());
        files += 1;
    }
    assert!(files >= 4, "the corpus has {files} files");
}

proptest::proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(text in "[a-c0-9{}\\[\\]()\"'=:,;#$\\\\ .\n-]{0,60}") {
        fuzz_one(text.as_bytes());
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..60)) {
        fuzz_one(&bytes);
    }
}

#[test]
fn invalid_characters_are_reported_with_their_line() {
    let outcome = |bytes: &[u8]| match parse(&decode(bytes), "c", &mut NoSource) {
        Ok(_) => "ok".to_owned(),
        Err(error) => error.to_string(),
    };
    let invalid_utf8 = "Parse error on line 2: 'Found invalid UTF-8: save the file as UTF-8'";
    for (bytes, expected) in [
        (&b"# caf\xe9\na: 1 # \xe9\n// \xe9\n"[..], "ok"),
        (b"a: 1\nb: caf\xe9\n", invalid_utf8),
        (b"a: 1\nb: \"caf\xe9\"\n", invalid_utf8),
        (b"a: 1\ncaf\xe9: b\n", invalid_utf8),
        (b"a: 1\nc { d: [ 'caf\xe9' ] }\n", invalid_utf8),
        (b"a: \"\\xe9\"\n", "ok"),
    ] {
        assert_eq!(outcome(bytes), expected, "{}", String::from_utf8_lossy(bytes));
    }
    let curly = outcome("a: 1\nb: “secret”\n".as_bytes());
    assert!(
        curly.starts_with("Parse error on line 2: 'Found the curly quote “: "),
        "{curly}"
    );
    assert_eq!(outcome("a: \"“quoted”\"\n".as_bytes()), "ok");
    assert_eq!(kind("\u{a0}north\u{a0}"), Kind::Text("north".into()));
}

#[test]
fn errors_omit_the_contents_of_maps_and_lists() {
    let tree = tree("a { password: secret, b: [secret, word] }, c: [secret]");
    assert_eq!(tree["a"].go_value(), "map[b:… password:…]");
    assert_eq!(tree["c"].go_value(), "[…]");
}
