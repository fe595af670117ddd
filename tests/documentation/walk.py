"""Runs the examples of a documentation page from top to bottom, and compares their output with the page.

Each command must return before the next one runs, as when a reader pastes the block. So an `up` without
--detach may only end its block: it keeps that terminal, and the reader goes on in a second one. The walk
stops no cluster before the page ends, so a page that needs the ports again must run `raftkv down` itself.

If the page's ports are in use on this machine, free ones are substituted in both commands and expected
output. A command that cannot run here is skipped, and the reason is reported. After a command kills a node,
the walk continues once `up` has restarted it.

`python -m tests.documentation.walk` runs README and the trial of k6 in a fresh clone.
`scripts/campaigns/walk` runs only README's first steps.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from cluster.local import find_base_port, port_is_free, ports_of
from cluster.local.processes import nodes_in, stop, supervisors_in
from tests.documentation.examples import (
    DEFAULT_SHELL,
    Example,
    Failed,
    Shell,
    examples,
    linked_files,
    sections,
)
from tests.support import needs
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
BASE_PORT = 8400  # as used in the pages
NODES = 5  # the most that a page may use: three from `up`, plus added members
UP = re.compile(r"^(?:\S*/)?(?:scripts/up|raftkv up)\b")
DETACH = re.compile(r" (--detach|-d)\b")
KILLS_A_NODE = re.compile(r"kill -9 .*\bleader\.pid\b")
EXAMPLE_SECONDS = 300  # the first `scripts/up` installs from a package index
STOP_SECONDS = 120
FIRST_STEPS_SECONDS_MAX = 180
READY = "ready: 3 of 3"
START_CLUSTER = "```sh\nraftkv up --detach\n```\n"  # assumed by pages that start no nodes themselves
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # includes `raftkv`


def section(page: str, title: str) -> str:
    return sections((ROOT / page).read_text())[title]


FIRST_STEPS = section("README.md", "Quick start")
CEPH_STEPS = section("README.md", "Snapshots in Ceph")


class Walk:
    """A shell in `directory`, whose clusters are stopped at the end."""

    def __init__(
        self,
        directory: Path,
        *,
        environment: Mapping[str, str] | None = None,
        base_port: int | None = None,
        skip: Mapping[str, str] | None = None,
        shell: str = DEFAULT_SHELL,
        echo: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.base_port = base_port or free_base_port()
        self.skipped: list[tuple[str, str]] = []
        self.waits_for_killed_node = True  # as a reader does, unless the next command is pasted at once
        self._directory = directory
        self._skip_reasons = skip or {}
        self._echo = echo
        endpoints = ",".join(f"127.0.0.1:{self.base_port + 10 * number}" for number in range(3))
        overrides = {} if self.base_port == BASE_PORT else {"RAFTKV_ENDPOINTS": endpoints}
        self._shell = Shell(directory, {**overrides, **(environment or {})}, shell)
        self._log = Path(tempfile.mkstemp(prefix="raftkv-walk-")[1])
        self._up_pid: int | None = None

    def __enter__(self) -> Walk:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            for record in self._directory.glob("*/up.json"):
                stop(supervisors_in(record.parent), STOP_SECONDS)
                stop(nodes_in(record.parent).values(), STOP_SECONDS)
            self._close_first_terminal()
        except Failed:
            if kind is None:  # otherwise the earlier error is more informative
                raise
        finally:
            self._shell.__exit__()
            self._log.unlink(missing_ok=True)

    def run_page(self, page: str) -> int:
        """Runs every example and returns their number. Raises Failed at the first mismatch."""
        for name, text in linked_files(page).items():
            (self._directory / name).write_text(self.with_ports(text))
        count = 0
        for example in examples(self.with_ports(page)):
            self.run(example)
            count += 1
        return count

    def run(self, example: Example) -> None:
        reason = next(
            (why for pattern, why in self._skip_reasons.items() if re.search(pattern, example.text)), None
        )
        if reason is not None:
            self.skipped.append((example.text, reason))
            self._echo(f"skipped: {example.text}\n    {reason}")
            return
        self._echo(f"$ {example.text}")
        if self.base_port != BASE_PORT:
            example = replace(example, text=UP.sub(rf"\g<0> --base-port {self.base_port}", example.text))
        if example.program:
            self._run_program(example)
        elif UP.match(example.text) and not DETACH.search(example.text):
            self._run_in_first_terminal(example)
        elif KILLS_A_NODE.match(example.text):
            # On a busy machine the nodes may be between two leaders, and the file is then empty.
            leader = self._directory / "raftkv-data" / "leader.pid"
            wait_until(lambda: leader.read_text().strip(), "a leader")
            log = self._log if self._up_pid else leader.with_name("up.log")
            before = log.read_text().count(READY)
            self._shell.check(example, EXAMPLE_SECONDS)
            if self.waits_for_killed_node:
                wait_until(lambda: log.read_text().count(READY) > before, "the restart of the killed node")
        else:
            self._shell.check(example, EXAMPLE_SECONDS)

    def with_ports(self, text: str) -> str:
        """Substitutes this walk's ports. The first node has 8400 and 8401, the second 8410 and 8411, etc."""

        def replace_port(port: re.Match[str]) -> str:
            return f"127.0.0.1:{self.base_port + int(port[1])}"

        return re.sub(r"127\.0\.0\.1:84([0-4][01])\b", replace_port, text)

    # --- Internals ----------------------------------------------------------------------------------

    def _run_program(self, example: Example) -> None:
        python = self._directory / ".venv" / "bin" / "python"
        words = [str(python if python.exists() else sys.executable), "-c", example.text]
        self._shell.check(Example(example.line, shlex.join(words), example.printed), EXAMPLE_SECONDS)

    def _run_in_first_terminal(self, example: Example) -> None:
        """Leaves a foreground `up` running, and returns once it has printed that it is ready."""
        location = f"line {example.line}: {example.text}"
        if not example.ends_block:
            raise Failed(f"{location} never returns, so the rest of its block would not run. Add --detach")
        self._log.write_bytes(b"")
        pid = int(self._shell.run(f"{example.text} >>{self._log} 2>&1 & echo $!")[1])
        deadline = time.monotonic() + EXAMPLE_SECONDS
        while READY not in self._log.read_text():
            if self._shell.run(f"kill -0 {pid}")[0] != 0 or time.monotonic() > deadline:
                raise Failed(f"{location} did not become ready\n{self._log.read_text()}")
            time.sleep(0.1)
        self._up_pid = pid

    def _close_first_terminal(self) -> None:
        if self._up_pid is None:
            return
        pid, self._up_pid = self._up_pid, None
        # The shell is its parent, so only the shell's `wait` can reap it.
        code, _, _ = self._shell.run(f"wait {pid}", STOP_SECONDS)
        if code != 0:
            raise Failed(f"the cluster exited with code {code}\n{self._log.read_text()}")


def free_base_port() -> int:
    """Returns the base port of the pages, or a free one if any of their ports is in use."""
    if all(port_is_free("127.0.0.1", port) for port in ports_of(BASE_PORT, NODES)):
        return BASE_PORT
    return find_base_port(NODES)


# --- README in a fresh clone -----------------------------------------------------------------------------


def clone_and_walk(directory: Path, echo: Callable[[str], None]) -> Walk:
    clone = directory / "raftkv"
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", str(ROOT), str(clone)], check=True)
    # Leave this process's venv, which a new user's shell would not have.
    path = os.pathsep.join(
        entry for entry in os.environ["PATH"].split(os.pathsep) if Path(entry) != Path(sys.executable).parent
    )
    walk = Walk(clone, environment={"PATH": path, "CEPH_DIR": ""}, echo=echo)
    if walk.base_port != BASE_PORT:
        echo(f"port {BASE_PORT} or one near it is in use; using {walk.base_port} instead")
    return walk


def run_first_steps(walk: Walk, echo: Callable[[str], None]) -> int:
    """Runs README through its "Quick start" section and opens the console.

    Returns the number of commands, not counting `git clone`. Raises Failed.
    """
    from tests.console.browser import CHROMIUM, chromium  # Only `scripts/test --all` installs Playwright.

    count = walk.run_page(FIRST_STEPS)
    page = re.search(r"<(http://\S+)>", walk.with_ports(FIRST_STEPS))
    assert page is not None
    if CHROMIUM is None:
        echo(f"chromium is not installed; not opening {page[1]}")
        return count
    echo(f"opening {page[1]}")
    with chromium() as browser:
        tab = browser.new_page()
        tab.goto(page[1])
        tab.get_by_text("3 of 3 members reachable").wait_for()
        tab.get_by_text("revision 3").first.wait_for()
    return count


def run_readme(directory: Path, echo: Callable[[str], None]) -> None:
    """Runs README and the trial of k6 in a fresh clone, without Ceph if it is missing. Raises Failed."""
    with clone_and_walk(directory, echo) as walk:
        count = run_first_steps(walk, echo)
        count += walk.run_page(section("docs/performance/load-testing.md", "Test a temporary cluster"))
        if needs.has("ceph"):
            count += walk.run_page(CEPH_STEPS)
        echo(f"{count} examples passed")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.documentation.walk",
        description="Clones this repository, and runs the commands of README in the clone, top to bottom.",
    )
    parser.add_argument("--first-steps", action="store_true", help="Run only README's first steps.")
    arguments = parser.parse_args()

    def echo(text: str) -> None:
        print(text, flush=True)

    with tempfile.TemporaryDirectory(prefix="raftkv-newcomer-") as directory:
        try:
            if arguments.first_steps:
                started = time.monotonic()
                with clone_and_walk(Path(directory), echo) as walk:
                    count = run_first_steps(walk, echo)
                    seconds = time.monotonic() - started
                echo(f"`git clone`, {count} commands and a page in {seconds:.0f} s")
                return int(seconds > FIRST_STEPS_SECONDS_MAX)
            run_readme(Path(directory), echo)
        except Failed as failure:
            print(f"README is wrong: {failure}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
