"""The README of each release works with today's nodes, except as the upgrade notes say."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.documentation.examples import is_complete
from tests.documentation.walk import Walk
from tests.releases.history import RELEASES, ROOT, Release, checkout

SKIPPED_COMMANDS = {
    r"^scripts/test\b": "this test is part of it",
    r"^(docker|helm) ": "the image and the chart have their own tests",
    r"ceph-dev\.sh": "a directory stands in for Ceph",
}


def with_documented_differences(readme: str, release: Release) -> str:
    if release.commit == "e1de67b":
        # An empty store is at revision 1, so every revision is one higher.
        revision = r'(revision":|revision |If-Match: ")(\d+)'
        readme = re.sub(revision, lambda match: f"{match[1]}{int(match[2]) + 1}", readme)
        # Output for people may be reworded.
        readme = readme.replace("3 of 3 voters ready", "3 of 3 voters …")
    return readme


def with_output_blocks(readme: str) -> str:
    """Up to 0.4.0, a command's output was a comment beside it or below it. This moves it to a block."""

    def convert(block: re.Match[str]) -> str:
        steps: list[tuple[str, list[str]]] = []
        for paragraph in block[1].split("\n\n"):
            command = ""
            for line in re.sub(r"\A(#.*\n?)*", "", paragraph).splitlines():
                if line.startswith("#") and not command:
                    steps[-1][1].append(line[2:])
                    continue
                code, *printed = re.split(r"(?: {2,}|\t+)# ?", line, maxsplit=1)
                command += code + "\n"
                if is_complete(command.rstrip()):
                    steps.append((command, printed))
                    command = ""
        return "".join(
            f"```sh\n{command}```\n" + ("\n".join(["```output", *printed, "```\n"]) if printed else "")
            for command, printed in steps
        )

    return re.sub(r"(?ms)^```sh\n(.*?)^```$", convert, readme)


@pytest.mark.needs("curl", "git history")
@pytest.mark.parametrize(
    "release",
    [RELEASES[0], *(pytest.param(release, marks=pytest.mark.soak) for release in RELEASES[1:])],
    ids=str,
)
def test_examples_match_their_documented_output(release: Release, tmp_path: Path) -> None:
    readme = with_documented_differences((checkout(release).root / "README.md").read_text(), release)
    readme = readme.replace("\nscripts/up\n", "\n.venv/bin/raftkv up\n")
    # The text tells the reader to press Ctrl-C before this command.
    readme = re.sub(r"(?m)^(?=\S+ up --snapshots)", ".venv/bin/raftkv down\n", readme)
    readme = re.sub(r"(?m)^STORE=.*", f"STORE=file://{tmp_path}/store", readme)
    if release.version == "0.4.0":  # The rest needs a checkout, with k6, Ceph, Docker and Helm.
        readme = readme.partition("```sh\nloadtest/run smoke")[0]
    readme = readme.partition("\n## Snapshots in Ceph")[0]  # That needs a checkout.
    is_short = "```output" in readme  # From 0.5.0 on, it has only the first steps.
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "store").mkdir()
    shutil.copytree(ROOT / "raftkv" / "kv", tmp_path / "raftkv" / "kv", ignore=shutil.ignore_patterns("__*"))

    with Walk(tmp_path, skip=SKIPPED_COMMANDS, base_port=find_base_port(), shell="bash") as walk:
        count = walk.run_page(readme if is_short else with_output_blocks(readme))
        assert count - len(walk.skipped) >= (4 if is_short else 10)
