"""A page of the documentation, walked through from top to bottom: each example is run as it stands there, and
must print what the page says.

`up` commands, which stay in the foreground, are put into the background until the next one comes, as with a
second terminal; what stands behind them is not compared. If the ports of the page are taken on this machine,
others stand in for them, in the text and in what is printed. A command that can't be run in a walk is left
out for a reason, which is told. After a command that kills a node, the walk goes on once `up` has started the
node again.

`python -m tests.documentation.walk` walks through README, and the trial of a Ceph, in a fresh clone.
`scripts/walk` does only what README asks of a newcomer first.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from cluster.local import find_base_port, port_is_free, ports_of
from tests.console.browser import CHROMIUM, chromium
from tests.documentation.examples import Example, Failed, Shell, examples

ROOT = Path(__file__).parents[2]
BASE_PORT = 8400  # of the pages
NODES = 5  # as many as a page may have: `up`'s three, and those that are added
UP = re.compile(r"^((?:\S*/)?(?:scripts/up|raftkv up)\b)(.*)$", re.DOTALL)
KILLS_A_NODE = re.compile(r"kill -9 .*\bleader\.pid\b")
EXAMPLE_SECONDS = 300  # the first `scripts/up` installs from a package index
STOP_SECONDS = 30
FIRST_STEPS_SECONDS_MAX = 180
READY = "ready: 3 of 3"
RAFTKV_RUNS = "```sh\nraftkv up\n```\n"  # what a page takes for granted, where it starts no nodes itself
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # with `raftkv`

# What is left out of README's walk: a pattern, and why.
LEFT_OUT = {
    r"^scripts/test\b": "it takes many minutes, and this walk is one of its tests",
}


class Walk:
    """A shell in `directory`, and the cluster that the page's commands started there last."""

    def __init__(
        self,
        directory: Path,
        *,
        environment: Mapping[str, str] | None = None,
        base_port: int | None = None,
        left_out: Mapping[str, str] | None = None,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.base_port = base_port or free_base_port()
        self.left_out: list[tuple[str, str]] = []
        self._directory = directory
        self._reasons = left_out or {}
        self._say = say
        endpoints = ",".join(f"127.0.0.1:{self.base_port + 10 * number}" for number in range(3))
        moved = {} if self.base_port == BASE_PORT else {"RAFTKV_ENDPOINTS": endpoints}
        self._endpoints = endpoints
        self._shell = Shell(directory, {**moved, **(environment or {})})
        self._log = Path(tempfile.mkstemp(prefix="raftkv-walk-")[1])
        self._up: int | None = None

    def __enter__(self) -> Walk:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            self._stop()
        except Failed:
            if kind is None:  # else what came first says more
                raise
        finally:
            self._shell.__exit__()
            self._log.unlink(missing_ok=True)

    def through(self, page: str) -> int:
        """Runs every example, and returns how many. Raises Failed at the first that is otherwise."""
        count = 0
        for example in examples(self.with_ports(page)):
            self.run(example)
            count += 1
        return count

    def run(self, example: Example) -> None:
        reason = next((why for what, why in self._reasons.items() if re.search(what, example.text)), None)
        if reason is not None:
            self.left_out.append((example.text, reason))
            self._say(f"left out: {example.text}\n    {reason}")
            return
        self._say(f"$ {example.text}")
        if example.program:
            self._program(example)
        elif (up := UP.match(example.text)) is not None:
            self._start(example, f"{up[1]} --base-port {self.base_port}{up[2]}")
        else:
            before = self._log.read_text().count(READY)
            self._shell.check(example, EXAMPLE_SECONDS)
            if KILLS_A_NODE.match(example.text):
                self._wait_ready(example, before + 1)

    def with_ports(self, text: str) -> str:
        """8400 and 8401 are the first node's, 8410 and 8411 the second's, and so on."""

        def moved(port: re.Match[str]) -> str:
            return f"127.0.0.1:{self.base_port + int(port[1])}"

        return re.sub(r"127\.0\.0\.1:84([0-4][01])\b", moved, text)

    # --- the parts ----------------------------------------------------------------------------------

    def _program(self, example: Example) -> None:
        python = self._directory / ".venv" / "bin" / "python"
        words = [str(python if python.exists() else sys.executable), "-c", example.text]
        self._shell.check(Example(example.line, shlex.join(words), example.printed), EXAMPLE_SECONDS)

    def _start(self, example: Example, command: str) -> None:
        """In the background, until it says that it is ready."""
        self._stop()
        self._log.write_bytes(b"")  # the shell's child does it too, but after `echo`
        code, shown, errors = self._shell.run(f"{command} >>{self._log} 2>&1 & echo $!")
        if code != 0:
            raise Failed(f"{command}\n{shown}\n{errors}")
        self._up = int(shown)
        self._wait_ready(example, 1)

    def _wait_ready(self, example: Example, times: int) -> None:
        """Until the cluster has said so that many times."""
        deadline = time.monotonic() + EXAMPLE_SECONDS
        while (log := self._log.read_text()).count(READY) < times:
            gone = not Path(f"/proc/{self._up}").exists()
            if gone or time.monotonic() > deadline:
                self._up = None if gone else self._up
                raise Failed(f"line {example.line}: {example.text} did not get ready\n{log}")
            time.sleep(0.1)

    def _stop(self) -> None:
        if self._up is None:
            return
        pid, self._up = self._up, None
        # The shell is its parent, so its `wait` alone can tell that it is gone.
        code, _, _ = self._shell.run(f"kill -TERM {pid}; wait {pid}", STOP_SECONDS)
        if code not in (0, 128 + signal.SIGTERM):
            raise Failed(f"the cluster ended with code {code}\n{self._log.read_text()}")


def free_base_port() -> int:
    """The pages' own, or another where one of those is taken."""
    if all(port_is_free("127.0.0.1", port) for port in ports_of(BASE_PORT, NODES)):
        return BASE_PORT
    return find_base_port(NODES)


# --- README in a fresh clone -----------------------------------------------------------------------------


def in_a_fresh_clone(directory: Path, say: Callable[[str], None]) -> Walk:
    clone = directory / "raftkv"
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", str(ROOT), str(clone)], check=True)
    # As a newcomer's shell: without the venv that this one may run in.
    path = os.pathsep.join(
        entry for entry in os.environ["PATH"].split(os.pathsep) if Path(entry) != Path(sys.executable).parent
    )
    environment = {"PATH": path, "CEPH_DIR": str(directory / "ceph")}
    walk = Walk(clone, environment=environment, left_out=LEFT_OUT, say=say)
    if walk.base_port != BASE_PORT:
        say(f"port {BASE_PORT} or one of its neighbours is taken: {walk.base_port} stands for it")
    return walk


def start_and_rest(readme: str) -> tuple[str, str]:
    """README up to the end of its section "Start", and what comes then, in its own lines."""
    end = readme.index("\n## ", readme.index("\n## Start\n") + 1)
    return readme[:end], "\n" * readme[:end].count("\n") + readme[end:]


def first_steps(walk: Walk, start: str, say: Callable[[str], None]) -> int:
    """Follows README up to the end of its section "Start", and opens the console where it says. Returns how
    many commands that took, without `git clone`. Raises Failed."""
    count = walk.through(start)
    page = re.search(r"<(http://\S+)>", walk.with_ports(start))
    assert page is not None
    if CHROMIUM is None:
        say(f"no chromium here to open {page[1]}")
        return count
    say(f"a browser opens {page[1]}")
    with chromium() as browser:
        tab = browser.new_page()
        tab.goto(page[1])
        tab.get_by_text("3 of 3 members answer").wait_for()
        tab.get_by_text("revision 3").first.wait_for()
    return count


def newcomer(directory: Path, say: Callable[[str], None]) -> Walk:
    """Walks through all of README in a fresh clone, and then through docs/ceph.md where Debian's ceph-mon and
    ceph-osd are installed. Raises Failed."""
    clone = directory / "raftkv"
    with in_a_fresh_clone(directory, say) as walk:
        start, rest = start_and_rest((clone / "README.md").read_text())
        try:
            count = first_steps(walk, start, say) + walk.through(rest)
            if shutil.which("ceph-mon"):
                count += walk.through((clone / "docs" / "ceph.md").read_text())
        finally:
            environment = {**os.environ, "CEPH_DIR": str(directory / "ceph")}
            stop = ["scripts/ceph-dev.sh", "reset"]
            subprocess.run(stop, cwd=clone, env=environment, capture_output=True, check=False)
        say(f"{count - len(walk.left_out)} examples did as the pages say, {len(walk.left_out)} were left out")
    return walk


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.documentation.walk",
        description="Clones this repository, and runs every command of README in the clone, top to bottom.",
    )
    parser.add_argument(
        "--first-steps", action="store_true", help="Only what README asks of a newcomer first."
    )
    arguments = parser.parse_args()

    def say(text: str) -> None:
        print(text, flush=True)

    with tempfile.TemporaryDirectory(prefix="raftkv-newcomer-") as directory:
        try:
            if arguments.first_steps:
                began = time.monotonic()
                with in_a_fresh_clone(Path(directory), say) as walk:
                    start, _ = start_and_rest((Path(directory) / "raftkv" / "README.md").read_text())
                    count = first_steps(walk, start, say)
                    seconds = time.monotonic() - began
                say(f"`git clone`, {count} commands and a page in {seconds:.0f} s")
                return int(seconds > FIRST_STEPS_SECONDS_MAX)
            newcomer(Path(directory), say)
        except Failed as failure:
            print(f"README is wrong: {failure}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
