"""Splits a Markdown file into the parts that the tests of the manual need."""

import dataclasses
import pathlib
import re
import textwrap

PART = re.compile(
    r"^(?P<indent> *)```(?P<language>[^\n]*)\n(?P<code>.*?)^(?P=indent)``` *$"
    r"|^ *<!-- test:\s(?P<directive>.*?)-->"
    r"|^#+ (?P<heading>[^\n]+)"
    r"|^(?P<prose>[^\n]*\S[^\n]*)",
    re.MULTILINE | re.DOTALL,
)


@dataclasses.dataclass(frozen=True)
class Part:
    """A fenced block, a `<!-- test: -->` comment, a heading, or one line of prose."""

    kind: str
    text: str
    line: int
    language: str


def parts(page: pathlib.Path) -> list[Part]:
    text = page.read_text(encoding="utf-8")
    found = []
    for match in PART.finditer(text):
        kind = next(kind for kind in ("code", "directive", "heading", "prose") if match[kind] is not None)
        line = text.count("\n", 0, match.start()) + 1
        found.append(Part(kind, textwrap.dedent(match[kind]), line, match["language"] or ""))
    return found


def anchor(heading: str) -> str:
    """The anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")
