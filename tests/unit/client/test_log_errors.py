"""The client's logger survives the program's log handlers, and keeps the origin of each record."""

from __future__ import annotations

import inspect
import io
import logging
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.client import log_errors
from raftkv.client.log_errors import log


@pytest.mark.parametrize("method", ["debug", "info", "warning", "error", "exception"])
def test_a_record_names_the_line_that_logged_it(method: str, caplog) -> None:
    caplog.set_level(logging.DEBUG, "raftkv.client")
    here = inspect.getframeinfo(inspect.currentframe())
    getattr(log, method)("event key=%r", "a")
    (record,) = caplog.records
    assert (record.name, record.getMessage()) == ("raftkv.client", "event key='a'")
    assert (record.pathname, record.lineno, record.funcName) == (__file__, here.lineno + 1, here.function)


def test_the_error_of_a_handler_is_printed_unless_stderr_is_closed(monkeypatch, capsys) -> None:
    monkeypatch.setattr(log.logger, "handle", Mock(side_effect=RuntimeError("no database")))
    log.warning("event")
    assert "RuntimeError: no database" in capsys.readouterr().err
    (closed := io.StringIO()).close()
    monkeypatch.setattr("sys.stderr", closed)
    log.warning("event")


def test_an_interrupt_in_a_handler_reaches_the_caller(monkeypatch) -> None:
    monkeypatch.setattr(log.logger, "handle", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        log.warning("event")


def test_the_client_has_no_unguarded_logger() -> None:
    files = Path(log_errors.__file__).parent.rglob("*.py")
    assert [file.name for file in files if "getLogger" in file.read_text()] == ["log_errors.py"]
