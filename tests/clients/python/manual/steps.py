"""Turns a page into the steps that a reader would take, and refuses blocks that no step covers."""

import dataclasses
import pathlib
import re

from . import markdown

FILE_NAME = re.compile(r"`([\w-]+\.\w+)`:$")
ELLIPSIS = "…"
STARTS_SERVER = re.compile(r"\b(natterjack|nats)-server .*&$")
# What may follow the start of a server: a loop that waits, another server, or a shell definition.
NEEDS_NO_SERVER = re.compile(r"until |export |\w+=\S*$|\w+\(\) |.* --retry |.*-server .*&$")


class PageError(Exception):
    """A page breaks a convention, or does not work as shown."""


@dataclasses.dataclass
class File:
    place: str
    name: str
    text: str


@dataclasses.dataclass
class Command:
    place: str
    text: str
    shown: list[str]
    # Whether it follows another command in a block that the reader sees, and so gets no second attempt.
    is_pasted: bool = False

    def must_fail(self) -> bool:
        return re.search(r"\s# fails\b", self.text) is not None


@dataclasses.dataclass
class NewTerminal:
    """Stops the background jobs and forgets the shell's variables. Files stay."""

    place: str


Step = File | Command | NewTerminal


def commands(text: str, name: str, first_line: int) -> list[Command]:
    """Parses a transcript: `$ ` begins a command, a trailing backslash continues it, and the rest is output."""
    found: list[Command] = []
    for number, line in enumerate(text.splitlines(), first_line):
        if line.startswith("$ "):
            found.append(Command(f"{name}:{number}", line[2:].rstrip(), []))
        elif not line.strip():
            continue
        elif not found:
            raise PageError(f"{name}:{number}: a console block begins with `$ `")
        elif found[-1].text.endswith("\\"):
            found[-1].text += "\n" + line
        else:
            found[-1].shown.append(line)
    return found


def pasted(block: list[Command]) -> list[Step]:
    """The commands of a block as they run when it is pasted whole. It must wait for a server that it starts."""
    is_starting = False
    for command in block:
        if is_starting and not NEEDS_NO_SERVER.match(command.text):
            raise PageError(f"{command.place}: wait for the server first: `until natterjack rtt; do sleep 1; done`")
        is_waiting = command.text.startswith("until ") or " --retry " in command.text
        is_starting = STARTS_SERVER.search(command.text) is not None or (is_starting and not is_waiting)
    return [dataclasses.replace(command, is_pasted=at > 0) for at, command in enumerate(block)]


def check_other_test(page: pathlib.Path, block: markdown.Part, test: pathlib.Path) -> None:
    """A test that a page names for a block must read that page, or contain the block's commands."""
    source = test.read_text(encoding="utf-8") if test.is_file() else ""
    typed = [line[2:] for line in block.text.splitlines() if line.startswith("$ ")]
    if page.name not in source and not (typed and all(command in source for command in typed)):
        raise PageError(f"{page.name}:{block.line}: {test.name} does not run this block")


def of_block(page: pathlib.Path, block: markdown.Part, before: markdown.Part, checkout: pathlib.Path) -> list[Step]:
    """The steps of a fenced block, which depend on the part before it."""
    place = f"{page.name}:{block.line}"
    directive = before.text.strip() if before.kind == "directive" else ""
    if directive == "sample" and block.language not in ("console", "sh", "bash"):
        return []
    if directive.startswith("by "):
        check_other_test(page, block, checkout / directive[3:])
        return []
    if block.language == "console":
        found = commands(block.text, page.name, block.line + 1)
        if directive == "background":
            found[-1].text += " &"
        return pasted(found)
    if before.kind == "prose" and (named := FILE_NAME.search(before.text)):
        return [File(place, named[1], block.text)]
    raise PageError(f"{place}: nothing runs this block")


def of_directive(page: pathlib.Path, part: markdown.Part, checkout: pathlib.Path) -> list[Step]:
    place, text = f"{page.name}:{part.line}", part.text.strip()
    if text.startswith("$ "):
        return [*commands(text, page.name, part.line)]
    if text == "new terminal":
        return [NewTerminal(place)]
    if text.startswith("after "):
        name, _, section = text[6:].partition("#")
        if earlier := of_page(page.parent / name, section, checkout):
            return earlier
        raise PageError(f"{place}: {text[6:]} has no steps")
    if text in ("sample", "background") or text.startswith("by "):
        return []
    raise PageError(f"{place}: unknown directive {text!r}")


def of_page(page: pathlib.Path, section: str, checkout: pathlib.Path) -> list[Step]:
    """The steps under the heading with the anchor `section`, or of the whole page if that is empty."""
    steps: list[Step] = []
    current = ""
    parts = markdown.parts(page)
    for before, part in zip([markdown.Part("prose", "", 0, ""), *parts], parts):
        if part.kind == "heading":
            current = markdown.anchor(part.text)
        elif section and current != section:
            continue
        elif part.kind == "code":
            steps += of_block(page, part, before, checkout)
        elif part.kind == "directive":
            steps += of_directive(page, part, checkout)
        elif part.text.lstrip().startswith(("```", "~~~")):
            raise PageError(f"{page.name}:{part.line}: a block begins and ends with three backticks")
    return steps


def is_used(name: str, steps: list[Step]) -> bool:
    """Whether a command names the file, or another file that is used does."""
    named = re.compile(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])")
    for step in steps:
        if isinstance(step, Command) and named.search(step.text):
            return True
        if isinstance(step, File) and named.search(step.text):
            if is_used(step.name, [other for other in steps if other is not step]):
                return True
    return False


def read(page: pathlib.Path, checkout: pathlib.Path) -> list[Step]:
    """The steps of a page. Raises PageError if a set-up is incomplete or unused."""
    steps = of_page(page, "", checkout)
    for at, step in enumerate(steps):
        if not isinstance(step, NewTerminal) and ELLIPSIS in step.text:
            raise PageError(f"{step.place}: a set-up must be complete, without {ELLIPSIS}")
        if isinstance(step, Command) and step.must_fail() and not step.shown:
            raise PageError(f"{step.place}: a command that fails must show its error")
        if isinstance(step, File):
            earlier_files = [other for other in steps[:at] if isinstance(other, File)]
            if not is_used(step.name, [*earlier_files, *steps[at + 1 :]]):
                raise PageError(f"{step.place}: no command uses {step.name}")
    return steps
