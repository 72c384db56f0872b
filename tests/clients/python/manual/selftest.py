"""Checks that the runner and the checks of links and length notice what is wrong with a page."""

import pathlib
import tempfile

from . import length, links, steps, terminal

# Pages with ~~~ for their fences, and the error of each.
BAD_PAGES = [
    ("~~~text\nport: 1\n~~~", "nothing runs this block"),
    ("1. Run:\n\n   ~~~sh\n   true\n   ~~~", "nothing runs this block"),
    ("<!-- test: sample -->\n~~~sh\ntrue\n~~~", "nothing runs this block"),
    ("~~~console\n$ true", "three backticks"),
    ("~~~console\ntrue\n~~~", "begins with `$ `"),
    ("`a.conf`:\n\n~~~text\nport: 1\n~~~\n~~~console\n$ echo data.conf\n~~~", "no command uses a.conf"),
    ("`a.conf`:\n\n~~~text\nkey: …\n~~~\n~~~console\n$ cat a.conf\n~~~", "must be complete"),
    ("<!-- test: by Cargo.toml -->\n~~~console\n$ make all\n~~~", "does not run this block"),
    ("<!-- test: skip -->", "unknown directive"),
    ("# A\n<!-- test: after page.md#b -->", "has no steps"),
    ("~~~console\n$ false | cat\n~~~", "exited with 1"),
    ("~~~console\n$ false  # fails\n~~~", "must show its error"),
    ("~~~console\n$ echo no  # fails\nno\n~~~", "exited with 0"),
    ("~~~console\n$ echo 12\n1\n~~~", "did not print '1'"),
    ("~~~console\n$ echo a; echo b\nb\na\n~~~", "did not print 'a'"),
    ("~~~console\n$ echo a\n$ true\na\n~~~", "did not print 'a'"),
    ("~~~console\n$ natterjack-server &\n$ export A=1\n$ natterjack rtt\n~~~", "wait for the server first"),
    ("~~~console\n$ exit\n~~~", "did not return"),
    ("~~~console\n$ natterjack-server --signal reload\n~~~", "name the process"),
    ("~~~console\n$ cargo install --locked --path crates/none\n~~~", "exited with 1"),
]

LINKS = "# A `b`, c\n[1](#a-b-c) [2](page.md#a-b-c) [3](page.md#d) [4](none.md) ![5](none.png) `[6](code)`\n"


def check_attempts(page: pathlib.Path, checkout: pathlib.Path) -> None:
    """A command that works only at its second attempt passes at the start of a block, and nowhere else."""
    second_attempt = "$ test -e tried || ! touch tried\n"
    page.write_text(f"```console\n{second_attempt}```\n", encoding="utf-8")
    terminal.run(steps.read(page, checkout), checkout)
    page.write_text(f"```console\n$ true\n{second_attempt}```\n", encoding="utf-8")
    try:
        terminal.run(steps.read(page, checkout), checkout)
    except steps.PageError as error:
        assert "exited with 1" in str(error), error
    else:
        raise AssertionError("a pasted command was repeated")


def run(checkout: pathlib.Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        page = pathlib.Path(folder, "page.md")
        for text, expected in BAD_PAGES:
            page.write_text(text.replace("~~~", "```") + "\n", encoding="utf-8")
            try:
                terminal.run(steps.read(page, checkout), checkout, retry_seconds=0)
            except steps.PageError as error:
                assert expected in str(error), f"{text!r}: {error}"
            else:
                raise AssertionError(f"{text!r} passed")
        check_attempts(page, checkout)
        page.write_text("word " * length.MAX_WORDS, encoding="utf-8")
        assert not length.too_long([page])
        page.write_text("word " * (length.MAX_WORDS + 1), encoding="utf-8")
        assert length.too_long([page]) == [f"page.md: {length.MAX_WORDS + 1} words"]
        page.write_text(LINKS, encoding="utf-8")
        broken = links.broken(page.parent)
        assert broken == ["page.md:2: page.md#d", "page.md:2: none.md", "page.md:2: none.png"], broken
