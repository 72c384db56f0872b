"""Types the steps of a page into a shell in a temporary folder, and compares the output with what the page shows."""

import contextlib
import os
import pathlib
import re
import select
import shlex
import signal
import subprocess
import sys
import tempfile
import time

import harness

from .ports import Ports
from .steps import ELLIPSIS, Command, File, NewTerminal, PageError, Step

COMMAND_SECONDS = 60
RETRY_SECONDS = 40
RETRY_DELAY_SECONDS = 0.1
# How much of the transcript an error quotes, before and after the command's first attempt began.
CONTEXT_BYTES = 1200
TIME = re.compile(r"(\d{4}[-/]\d\d[-/]\d\d )?\d\d:\d\d:\d\d(\.\d+)?")


def normalized(line: str) -> str:
    return " ".join(TIME.sub("<time>", line).split())


def first_missing(shown: list[str], output: str) -> str | None:
    """The first shown line that the output lacks. Lines must come in order, and others may lie between them."""
    lines = map(normalized, output.splitlines())
    for line in shown:
        pattern = ".*".join(map(re.escape, normalized(line).split(ELLIPSIS)))
        if not any(re.fullmatch(pattern, candidate) for candidate in lines):
            return line
    return None


def environment(root: pathlib.Path, ports: Ports, checkout: pathlib.Path) -> dict[str, str]:
    """Keeps the programs away from the user's files, contexts and servers."""
    server = pathlib.Path(harness.binary()).absolute()
    tool = server.with_name("natterjack")
    if not tool.is_file():
        raise PageError(f"no command line tool at {tool}: run `cargo build --workspace --bins`")
    for folder in ("bin", "home", "tmp"):
        (root / folder).mkdir()
    (root / "bin/natterjack").symlink_to(tool)
    (root / "bin/nats").symlink_to(os.environ.get("NATS_CLI", tool))
    python = pathlib.Path(sys.executable).parent
    path = [pathlib.Path(__file__).with_name("bin"), root / "bin", python, os.environ["PATH"]]
    return {
        "PATH": os.pathsep.join(map(str, path)),
        "HOME": str(root / "home"),
        "TMPDIR": str(root / "tmp"),
        "NATS_URL": ports.replace("nats://127.0.0.1:4222"),
        "CHECKOUT": str(checkout),
        "MANUAL_PORT": ports.replace("4222"),
        "NATTERJACK_SERVER": str(server),
        "NATS_PEER": os.environ.get("NATS_PEER", str(python / "nats-server")),
    }


class Terminal:
    """A shell in a process group of its own. It and its background jobs write to one transcript."""

    def __init__(self, root: pathlib.Path, variables: dict[str, str]) -> None:
        self.script = root / "command.sh"
        self.transcript = root / "transcript"
        self.statuses, self.status_fd = os.pipe()
        with self.transcript.open("ab") as output:
            self.shell = subprocess.Popen(
                ["bash", "--noprofile", "--norc", "-o", "pipefail"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                bufsize=0,
                cwd=variables["HOME"],
                env=variables,
                pass_fds=[self.status_fd],
                start_new_session=True,
            )
        os.close(self.status_fd)

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.communicate()
        os.close(self.statuses)

    def output(self, offset: int) -> str:
        return self.transcript.read_bytes()[offset:].decode(errors="replace")

    def type(self, text: str) -> int | None:
        """Returns the command's exit status, or None if it hangs or ends the shell."""
        self.script.write_text(text + "\n", encoding="utf-8")
        line = f"source {shlex.quote(str(self.script))} </dev/null; status=$?; echo; echo $status >&{self.status_fd}\n"
        assert self.shell.stdin is not None
        self.shell.stdin.write(line.encode())
        ready, _, _ = select.select([self.statuses], [], [], COMMAND_SECONDS)
        status = os.read(self.statuses, 16) if ready else b""
        return int(status) if status else None

    def expect(self, command: Command, ports: Ports, retry_seconds: float) -> None:
        """Repeats a command until it works as shown: between blocks, a reader leaves servers time to start and elect."""
        shown = [ports.replace(line) for line in command.shown]
        offset = self.transcript.stat().st_size
        deadline = time.monotonic() + retry_seconds
        while True:
            status = self.type(ports.replace(command.text))
            missing = first_missing(shown, self.output(offset))
            if status is None:
                problem = "did not return"
            elif (status != 0) != command.must_fail():
                problem = f"exited with {status}"
            elif missing is not None:
                problem = f"did not print {missing!r}"
            else:
                return
            if status is None or time.monotonic() >= deadline:
                context = self.output(max(0, offset - CONTEXT_BYTES))[: 2 * CONTEXT_BYTES]
                raise PageError(f"{command.place}: `{command.text}` {problem}:\n{context}")
            time.sleep(RETRY_DELAY_SECONDS)  # Polls until the deadline.


def run(steps: list[Step], checkout: pathlib.Path, retry_seconds: float = RETRY_SECONDS) -> None:
    """Raises PageError at the first step that does not work as shown."""
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="natterjack-manual-")))
        ports = stack.enter_context(contextlib.closing(Ports()))
        variables = environment(root, ports, checkout)
        terminal = stack.enter_context(contextlib.closing(Terminal(root, variables)))
        for step in [*steps, NewTerminal("the end of the page")]:
            if isinstance(step, File):
                (root / "home" / step.name).write_text(ports.replace(step.text), encoding="utf-8")
            elif isinstance(step, Command):
                terminal.expect(step, ports, 0 if step.is_pasted else retry_seconds)
            else:
                terminal.expect(Command(step.place, "kill $(jobs -p) 2>/dev/null; wait", []), ports, 0)
                terminal = stack.enter_context(contextlib.closing(Terminal(root, variables)))
