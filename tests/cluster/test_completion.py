"""Tests `raftkv completion` in real shells by pressing Tab and reading the resulting line."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ENVIRONMENT = {
    **os.environ,
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    "TERM": "dumb",
}
CASES = [
    ("raftkv sta", "raftkv status"),
    ("raftkv kv pu", "raftkv kv put"),
    ("raftkv kv get --sta", "raftkv kv get --stale"),
    ("raftkv kv get hello -o js", "raftkv kv get hello -o json"),
]


def typed(shell: list[str], setup: str, keys: str) -> str:
    """Types the keys into an interactive shell, and returns its output up to a final DONE marker."""
    keyboard, screen = pty.openpty()
    process = subprocess.Popen(
        shell, stdin=screen, stdout=screen, stderr=screen, env=ENVIRONMENT, cwd=ROOT, start_new_session=True
    )
    os.close(screen)
    output = ""
    try:
        # DO''NE is DONE when it is printed and not when it is echoed.
        os.write(keyboard, f"{setup}\n{keys}\necho DO''NE\n".encode())
        while "DONE" not in output:
            output += os.read(keyboard, 65536).decode(errors="replace")
    finally:
        process.kill()
        process.wait()
        os.close(keyboard)
    return output


# After Tab, move to the start of the line and insert `echo`, so that the completed line is printed.
SHOW = "\t\x01echo "


@pytest.mark.needs("bash")
@pytest.mark.parametrize(("line", "completed"), CASES)
def test_bash_completes(line: str, completed: str) -> None:
    setup = "set +o history; source <(raftkv completion bash)"
    output = typed(["bash", "--norc", "--noprofile", "-i"], setup, line + SHOW)
    assert completed in [candidate.strip() for candidate in output.splitlines()], output


@pytest.mark.needs("zsh")
@pytest.mark.parametrize(("line", "completed"), CASES)
def test_zsh_completes(line: str, completed: str) -> None:
    setup = "bindkey -e; autoload -Uz compinit; compinit -D -u; source <(raftkv completion zsh)"
    output = typed(["zsh", "-f", "-i"], setup, line + SHOW)
    assert completed in [candidate.strip() for candidate in output.splitlines()], output


@pytest.mark.needs("zsh")
def test_zsh_completes_without_having_run_compinit() -> None:
    line, completed = CASES[0]
    output = typed(["zsh", "-f", "-i"], "bindkey -e; source <(raftkv completion zsh)", line + SHOW)
    assert completed in [candidate.strip() for candidate in output.splitlines()], output


@pytest.mark.needs("fish")
@pytest.mark.parametrize(("line", "completed"), CASES)
def test_fish_completes(line: str, completed: str, tmp_path: Path) -> None:
    result = subprocess.run(
        ["fish", "--no-config", "-c", f'raftkv completion fish | source; complete -C "{line}"'],
        env={**ENVIRONMENT, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert [candidate.split("\t")[0] for candidate in result.stdout.splitlines()] == [completed.split()[-1]]
