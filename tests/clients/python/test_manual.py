"""Runs the set-ups of the manual as its pages show them, and checks their length and all links.

manual/README.md has the conventions. Arguments select pages: `test_manual.py cluster.md README.md`.
"""

import concurrent.futures
import functools
import pathlib
import sys
import time
import traceback
from collections.abc import Callable

import harness
from manual import length, links, selftest, steps, terminal

CHECKOUT = pathlib.Path(__file__).resolve().parents[3]
DOCS = CHECKOUT / "crates/server/docs"

PAGES = [CHECKOUT / "README.md", CHECKOUT / "crates/cli/README.md", *sorted(DOCS.glob("*.md"))]

# Pages mostly wait for their servers. The slowest start first.
PAGES_AT_ONCE = 4
SLOWEST = ("recovery.md", "upgrading.md", "moving.md", "backup.md")


def run_page(page: pathlib.Path) -> None:
    terminal.run(steps.read(page, CHECKOUT), CHECKOUT)


def check_links() -> None:
    broken = links.broken(CHECKOUT)
    assert not broken, "\n".join(["broken links:", *broken])


def check_length() -> None:
    pages = length.too_long([CHECKOUT / "README.md", *sorted(DOCS.glob("*.md"))])
    assert not pages, "\n".join([f"task pages have at most {length.MAX_WORDS} words; move details to a reference:", *pages])


def passes(name: str, case: Callable[[], None]) -> bool:
    begin = time.monotonic()
    try:
        case()
    except Exception:
        print(f"{traceback.format_exc(limit=-1)}FAILED {name}", flush=True)
        return False
    print(f"ok {name} ({time.monotonic() - begin:.1f} s)", flush=True)
    return True


def main(wanted: list[str]) -> None:
    cases: dict[str, Callable[[], None]] = {"links": check_links, "length": check_length}
    # The pages describe Natterjack, so they say nothing about a run against nats-server.
    if not harness.is_original():
        cases |= {str(page.relative_to(CHECKOUT)): functools.partial(run_page, page) for page in PAGES}
        cases["selftest"] = functools.partial(selftest.run, CHECKOUT)
    names = [name for name in cases if not wanted or name.endswith(tuple(wanted))]
    names.sort(key=lambda name: not name.endswith(SLOWEST))
    with concurrent.futures.ThreadPoolExecutor(PAGES_AT_ONCE) as pool:
        results = list(pool.map(lambda name: passes(name, cases[name]), names))
    print(f"clients: {results.count(True)} passed, {results.count(False)} failed", flush=True)
    sys.exit(0 if results and all(results) else 1)


if __name__ == "__main__":
    main(sys.argv[1:])
