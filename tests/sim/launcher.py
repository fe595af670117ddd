"""Runs `simulate.py` many times, without the second that it takes to import the product.

A server imports it once and forks for each run, so runs still share no state. A simulation can't run in the
test process itself: replaying a seed requires PYTHONHASHSEED to be set before Python starts, and `--program`
patches the standard library before raftkv is imported.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "scripts/campaigns/simulate.py"
OUTPUTS = {1: "stdout", 2: "stderr"}

_servers: dict[bool, subprocess.Popen[str]] = {}  # by whether they simulate the whole program


def simulate_in_new_interpreter(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, SCRIPT, *arguments], capture_output=True, text=True, check=False)


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    server = _server(is_program="--program" in arguments)
    with tempfile.TemporaryDirectory() as directory:
        try:
            print(json.dumps([directory, *arguments]), file=server.stdin, flush=True)
            exit_code = int(server.stdout.readline())
        except BaseException:  # After a timeout, the next test would get the result of this run.
            os.killpg(server.pid, signal.SIGKILL)
            stop_servers()
            raise
        stdout, stderr = (Path(directory, name).read_text() for name in OUTPUTS.values())
    return subprocess.CompletedProcess(arguments, exit_code, stdout, stderr)


def stop_servers() -> None:
    while _servers:
        _servers.popitem()[1].communicate()


def _server(*, is_program: bool) -> subprocess.Popen[str]:
    if is_program not in _servers:
        _servers[is_program] = subprocess.Popen(
            [sys.executable, "-P", __file__, *["--program"] * is_program],
            env={**os.environ, "PYTHONHASHSEED": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,
        )
    return _servers[is_program]


def _serve(*, is_program: bool) -> None:
    """Each line of the input has a directory for the output, and the arguments. Prints each exit code."""
    sys.path.insert(0, str(SCRIPT.parent))
    script = importlib.import_module(SCRIPT.stem)
    script.prepare(is_program)
    importlib.import_module("tests.sim.mutants")
    if is_program:
        importlib.import_module("tests.sim.program.world")
    for line in sys.stdin:
        if not (child := os.fork()):
            directory, *sys.argv[1:] = json.loads(line)
            for descriptor, name in OUTPUTS.items():
                with Path(directory, name).open("w") as file:
                    os.dup2(file.fileno(), descriptor)
            sys.exit(script.main())
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    _serve(is_program="--program" in sys.argv)
