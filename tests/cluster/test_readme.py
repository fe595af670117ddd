"""Runs every command in the README verbatim and in order, in a fresh clone."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.documentation.examples import Failed, examples
from tests.documentation.walk import SKIPPED_COMMANDS, Walk, run_readme, split_after_start

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.needs("curl")
def test_every_readme_command_prints_its_documented_output(tmp_path: Path) -> None:
    output: list[str] = []
    try:
        walk = run_readme(tmp_path, output.append)
    except Failed as failure:
        pytest.fail("\n".join([*output, str(failure)]))
    assert {reason for _, reason in walk.skipped} <= set(SKIPPED_COMMANDS.values())
    assert sum(line.startswith("$ ") for line in output) >= 10


def test_quick_start_has_at_most_eight_steps() -> None:
    """The count includes `git clone` and the console. `scripts/walk` measures how long the steps take."""
    start, _ = split_after_start((ROOT / "README.md").read_text())
    assert len([*examples(start)]) + 2 <= 8


def page(*lines: str) -> str:
    return "\n".join(["```sh", *lines, "```", ""])


def test_incorrect_page_is_detected(tmp_path: Path) -> None:
    with Walk(tmp_path) as walk:
        assert walk.run_page(page("echo $((1 + 1))  # 2", "false || echo no", "# no")) == 2
        with pytest.raises(Failed, match=r"should print\n3\nand printed\n2"):
            walk.run_page(page("echo $((1 + 1))  # 3"))
        with pytest.raises(Failed, match="exit code 7"):
            walk.run_page(page("(exit 7)"))
        with pytest.raises(Failed, match="did not become ready"):
            walk.run_page(page("scripts/up"))


def test_skipped_commands_are_reported_with_a_reason(tmp_path: Path) -> None:
    output: list[str] = []
    with Walk(tmp_path, skip={r"^rm\b": "it deletes"}, echo=output.append) as walk:
        walk.run_page(page("rm -rf nothing", "echo b  # b"))
        assert walk.skipped == [("rm -rf nothing", "it deletes")]
    assert output == ["skipped: rm -rf nothing\n    it deletes", "$ echo b"]


def test_busy_ports_are_replaced_with_free_ones(tmp_path: Path) -> None:
    with Walk(tmp_path, base_port=12340) as walk:
        assert walk.with_ports("http://127.0.0.1:8400,http://127.0.0.1:8420") == (
            "http://127.0.0.1:12340,http://127.0.0.1:12360"
        )
