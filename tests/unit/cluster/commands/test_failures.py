"""What a command says while its client retries."""

import logging

from cluster.commands import failures


def test_only_a_retry_is_reported_as_one(monkeypatch, capsys) -> None:
    monkeypatch.setattr(failures, "QUIET_RETRIES_S", 0)
    log = logging.getLogger("raftkv.client")
    with failures.report_retries():
        log.warning("dead_letter queue=%r id=%d attempts=%d", "mail", 7, 3)
        log.debug("retry code=%s reason=%s", "overloaded", "busy")
    reports = [line for line in capsys.readouterr().err.splitlines() if "still trying" in line]
    assert reports == ["raftkv: still trying: overloaded: busy"]
