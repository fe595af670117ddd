"""Round-trips a sample of the Debian package index, byte for byte, while leaders are killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.campaigns import packages

RECORDS = 1000


@pytest.mark.pre_release
@pytest.mark.needs("apt-cache")
def test_package_index_sample_survives_leader_kills(tmp_path: Path) -> None:
    index = packages.read_index(RECORDS)
    output: list[str] = []
    packages.run(index, tmp_path, echo=output.append)
    assert len([line for line in output if line.startswith("killed the leader")]) == 2
    assert len([line for line in output if line.startswith("export from")]) == 6
