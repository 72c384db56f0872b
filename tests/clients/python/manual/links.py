"""Finds relative links to files or headings that do not exist."""

import os
import pathlib
import re

from . import markdown

LINK = re.compile(r"\]\(([^)\s]+)\)")
CODE_SPAN = re.compile(r"`[^`]*`")
GENERATED = ("target", "node_modules")


def pages(root: pathlib.Path) -> list[pathlib.Path]:
    found = []
    for folder, folders, files in os.walk(root):
        folders[:] = [name for name in folders if name not in GENERATED and (name == ".github" or name[0] != ".")]
        found += [pathlib.Path(folder, name) for name in files if name.endswith(".md")]
    return sorted(found)


def exists(page: pathlib.Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    if not anchor or not target.is_file():
        return target.exists() and not anchor
    return any(part.kind == "heading" and markdown.anchor(part.text) == anchor for part in markdown.parts(target))


def broken(root: pathlib.Path) -> list[str]:
    """Returns `file:line: link` for each broken link below `root`."""
    return [
        f"{page.relative_to(root)}:{part.line}: {link}"
        for page in pages(root)
        for part in markdown.parts(page)
        if part.kind == "prose"
        for link in LINK.findall(CODE_SPAN.sub("", part.text))
        if "://" not in link and not exists(page, link)
    ]
