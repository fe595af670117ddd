"""What a node does only under systemd: priorities in its log, and an exit code that asks for a restart."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from cluster.commands.setup.serve import serve
from raftkv.server.systemd import is_journal, with_priority


def test_every_line_of_a_traceback_has_the_priority() -> None:
    assert with_priority("failed\nTraceback", logging.ERROR) == "<3>failed\n<3>Traceback"
    assert with_priority("detail", logging.DEBUG) == "<7>detail"


def test_a_redirected_stream_is_not_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "journal").open("w") as journal, (tmp_path / "file").open("w") as file:
        status = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        assert is_journal(journal)
        assert not is_journal(file)


@pytest.mark.parametrize(
    ("directories", "flag", "code"),
    [
        ("/run/own:/run/raftkv-start", "--config", 75),
        ("/run/raftkv-start", "--secret-file", 75),
        ("/run/raftkv-start", "--backup-key-file", 75),
        ("/run/raftkv-start", "--quota-bytes", 2),
        ("/run/own", "--secret-file", 2),
    ],
)
def test_only_our_unit_is_asked_to_retry_and_only_for_a_missing_file(
    tmp_path: Path, directories: str, flag: str, code: int
) -> None:
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("0123456789abcdef" * 4)
    arguments = ["--name=n1", "--member=n1=127.0.0.1:1,http://127.0.0.1:2", f"--data-dir={tmp_path}/data"]
    arguments += [
        f"--secret-file={tmp_path}/secret",
        f"--snapshots=file://{tmp_path}",
        f"{flag}={tmp_path}/late",
    ]
    result = CliRunner().invoke(serve, arguments, env={"RUNTIME_DIRECTORY": directories})
    assert flag in result.output
    assert result.exit_code == code
