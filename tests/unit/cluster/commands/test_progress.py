"""A terminal gets a bar that leaves nothing behind, and a pipe gets only lines."""

from __future__ import annotations

import io
import re
import subprocess
import sys
from contextlib import redirect_stderr

import pytest

from cluster.commands.progress import ProgressBar, ProgressCounter

ERASED = "\r\x1b[1A\x1b[2K"  # up to the bar's line, and clear it


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    @property
    def text(self) -> str:
        return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self.getvalue())


@pytest.fixture(autouse=True)
def xterm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")


def run_steps(stderr: io.StringIO) -> None:
    """Runs ten steps of one second each, with a line in between."""
    with redirect_stderr(stderr), ProgressBar(clock=lambda: done) as bar:
        for done in range(1, 11):
            bar.show("reading [all]", done, 10)
            if done == 5:
                print("output")
                bar.report("a line")


def test_a_terminal_shows_a_bar_and_the_time_left(capsys: pytest.CaptureFixture[str]) -> None:
    run_steps(terminal := Terminal())

    assert re.search(r"reading \[all\] [^\r]* 50% +0:00:0\d", terminal.text)
    assert f"{ERASED}a line\n" in terminal.getvalue()
    assert "100%" in terminal.text
    assert terminal.getvalue().endswith(ERASED)
    assert capsys.readouterr().out == "output\n"


def test_a_bar_appears_only_for_a_long_step_that_has_begun_and_is_not_redrawn_at_once() -> None:
    with redirect_stderr(terminal := Terminal()), ProgressBar(clock=lambda: now_s) as bar:
        for now_s, done in ((0, 1), (0.5, 2), (2, 0), (2, 4), (2.01, 5), (3, 6)):  # noqa: B007
            bar.show("reading", done, 10)

    assert set(re.findall(r"\d+%", terminal.text)) == {"40%", "60%"}


def test_the_cursor_stays_visible() -> None:
    with redirect_stderr(terminal := Terminal()), ProgressBar(quiet_s=0) as bar:
        bar.show("reading", 1, 2)

        assert re.findall(r"\x1b\[\?25([hl])", terminal.getvalue())[-1] == "h"


@pytest.mark.parametrize(("stream", "term"), [(io.StringIO, "xterm"), (Terminal, "dumb")])
def test_a_pipe_or_a_dumb_terminal_gets_only_the_lines(monkeypatch, stream: type, term: str) -> None:
    monkeypatch.setenv("TERM", term)
    monkeypatch.setenv("FORCE_COLOR", "1")

    run_steps(stderr := stream())

    assert stderr.getvalue() == "a line\n"


def count_keys(stderr: io.StringIO) -> None:
    now_s = 0
    with redirect_stderr(stderr), ProgressCounter("export", "keys", lambda: now_s) as counter:
        for now_s in range(1, 12):
            counter.show(100 * now_s)


def test_a_counter_is_redrawn_on_a_terminal() -> None:
    count_keys(terminal := Terminal())

    assert "700 keys, 100/s" in terminal.text
    assert terminal.getvalue().endswith(ERASED)


def test_a_counter_prints_a_line_every_few_seconds_to_a_pipe() -> None:
    count_keys(pipe := io.StringIO())

    assert pipe.getvalue() == "export: 500 keys, 100/s\nexport: 1000 keys, 100/s\n"


def test_rich_is_imported_only_to_draw() -> None:
    program = (
        "import sys; from cluster.commands.progress import ProgressBar;"
        "ProgressBar(quiet_s=0).show('reading', 1, 2); print('rich' in sys.modules)"
    )

    assert (
        subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"False\n"
    )
