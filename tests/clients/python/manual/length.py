"""Keeps the task pages of the manual short."""

import pathlib

MAX_WORDS = 1200

# Pages for looking things up, which may be longer. So may every `*-reference.md`.
REFERENCE = {"changelog", "configuration", "differences", "findings", "limits", "metrics", "reliability"}


def too_long(pages: list[pathlib.Path]) -> list[str]:
    """Returns `name: count` for each task page with too many words, counted as by `wc -w`."""
    tasks = [page for page in pages if page.stem not in REFERENCE and not page.stem.endswith("-reference")]
    counts = [(page.name, len(page.read_text(encoding="utf-8").split())) for page in tasks]
    return [f"{name}: {count} words" for name, count in counts if count > MAX_WORDS]
