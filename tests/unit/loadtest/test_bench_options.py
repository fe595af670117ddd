"""Each option of `scripts/bench.py` selects its work, or is rejected with the reason."""

from __future__ import annotations

import os
import runpy
import sys
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

import pytest

from loadtest.bench import results
from loadtest.bench.programs import ROOT

Parse = Callable[[str], Namespace]


@pytest.fixture
def parse(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Parse:
    monkeypatch.syspath_prepend(ROOT / "scripts")
    script = runpy.run_path(str(ROOT / "scripts" / "bench.py"))

    def parse(line: str) -> Namespace:
        monkeypatch.setattr(sys, "argv", ["bench.py", f"--directory={tmp_path}", *line.split()])
        return script["parse_options"]()

    return parse


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", {"is_whole": True, "rounds": 6}),
        ("--bars", {"parts": ["requests"], "is_whole": False}),
        ("--quick", {"parts": ["requests"], "rounds": 3, "minutes": 0}),
        ("--features", {"features": "", "growth": None}),
        ("--growth import", {"features": None, "growth": "import"}),
        ("--watch", {"parts": ["jobs"]}),
        ("--matrix", {"parts": ["idle", "failover", "requests"]}),
        ("--matrix put", {"parts": ["requests"]}),
        ("--matrix failover", {"parts": ["failover"]}),
        ("--jobs 1000 --systems etcd", {"keys": 2500, "systems": ["etcd"]}),
    ],
)
def test_a_flag_selects_its_work(parse: Parse, line: str, expected: dict[str, object]) -> None:
    options = parse(line)
    assert {name: getattr(options, name) for name in expected} == expected


def test_cases_can_be_combined(parse: Parse) -> None:
    selected = parse("--operations put --connections 16 --value-bytes 128 4096 --seconds 2").cases
    assert {case.name: case.turn_s for case in selected} == {
        "put, 16 clients": 2,
        "put of 4096 B, 16 clients": 2,
    }


def test_write_docs_takes_the_latest_run(parse: Parse, tmp_path: Path) -> None:
    for written_at, name in enumerate("acb"):
        results.append(path := tmp_path / f"{name}.jsonl", results.About("", name, "", {}, 0))
        os.utime(path, (written_at, written_at))
    assert parse("--write-docs").publish.about.commit == "b"


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--write-docs", "has no saved run"),
        ("--deployed-keys 5000", "at least 100000"),
    ],
)
def test_a_refusal_says_why(parse: Parse, line: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse(line)
    assert advice in capsys.readouterr().err
