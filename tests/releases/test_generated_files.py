"""Whatever a release could import or export, today's command imports or exports with the same result."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftkv.embedded import Node
from tests.releases.history import RELEASES, TODAY, Build, Release, checkout, older_in_soak
from tests.support.seeds import seeds as seed_range

pytestmark = pytest.mark.needs("git history")


@pytest.mark.parametrize("seeds", [60, pytest.param(600, marks=pytest.mark.soak)])
@pytest.mark.parametrize("release", older_in_soak(RELEASES[2:]), ids=str)  # Earlier ones had only NDJSON.
def test_a_script_gets_the_results_of_its_release(release: Release, seeds: int, tmp_path: Path) -> None:
    def run(build: Build, compat: str = "") -> list[dict[str, Any]]:
        command = build.python("-m", "tests.releases.file_script", node.url, str(seeds))
        return json.loads(subprocess.check_output(command, env={**os.environ, "RAFTKV_COMPAT": compat}))

    with Node(data_dir=tmp_path) as node:
        before, by_default = run(checkout(release)), run(TODAY)
        with_compat = run(TODAY, release.compat) if release.compat else by_default

    assert sum(old["import"]["exit"] == old["export"]["exit"] == 0 for old in before) > seeds / 2
    # Corrected: a shell that sources NDJSON runs its values, so a .env file has no such fallback.
    for old, *results in zip(before, by_default, with_compat, strict=True):
        if old["export"]["input"] == "exported-a.env " and old["export"]["text"].startswith("{"):
            assert not any(new["export"]["text"].startswith("{") for new in results if not release.compat)
            old["export"]["exit"] = 2
    # The variable only chooses between two results. Without it, what succeeded still does.
    for old, new in zip(before, by_default, strict=True):
        if old["import"]["exit"] == 0:
            assert {**new["import"], "types": None} == {**old["import"], "types": None}
            assert new["export"]["exit"] in (0, old["export"]["exit"]), old
    for old, new in zip(before, with_compat, strict=True):
        if old["import"]["values"]:
            assert new["import"] == old["import"]
            if old["export"]["exit"] == 0:
                assert new["export"] in (old["export"], with_corrected_quotes(old["export"], new["export"]))


def with_corrected_quotes(old, new):
    """Corrected: Node.js misread the escapes of a .env file. Such a value may now be in single quotes."""

    def requoted(match):
        assignment = "{}='{}'".format(match[1], re.sub(r'\\([\\"$`])', r"\1", match[2]))
        return assignment if "\\" in match[2] and assignment in new["text"] else match[0]

    return {**old, "text": re.sub(r'(?ms)^(\w+)="((?:[^"\\]|\\.)*)"$', requoted, old["text"])}


@pytest.mark.soak
def test_correct_imports_and_undos_have_the_results_of_0_8_0(tmp_path: Path) -> None:
    """That release had an undo, but none of the checks that could mistake a correct script for a fault."""

    def run(build: Build) -> list[dict[str, Any]]:
        command = build.python("-m", "tests.releases.undo_script", node.url, *map(str, seed_range(20)))
        return json.loads(subprocess.check_output(command))

    [release] = [release for release in RELEASES if release.version == "0.8.0"]
    with Node(data_dir=tmp_path, transaction_operations_max=8) as node:
        before, today = run(checkout(release)), run(TODAY)
    assert {step["exit"] for step in before} == {0}
    for old, new in zip(before, today, strict=True):
        assert new == old
