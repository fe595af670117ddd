"""What a command says while its client retries, and after a request fails."""

import logging
from dataclasses import replace

import pytest

from cluster.commands import failures
from raftkv.client import ClientError
from raftkv.client.responses import deadline_exceeded, transient
from raftkv.raft.core.quorum import missing_quorum


def test_only_a_retry_is_reported_as_one(monkeypatch, capsys) -> None:
    monkeypatch.setattr(failures, "QUIET_RETRIES_S", 0)
    log = logging.getLogger("raftkv.client")
    with failures.report_retries():
        log.warning("dead_letter queue=%r id=%d attempts=%d", "mail", 7, 3)
        log.debug("retry code=%s reason=%s", "overloaded", "busy")
    reports = [line for line in capsys.readouterr().err.splitlines() if "still trying" in line]
    assert reports == ["raftkv: still trying: overloaded: busy"]


@pytest.mark.parametrize(
    ("code", "advice"), [("unreachable", "--endpoints"), ("unauthenticated", "--token-file")]
)
def test_advice_follows_the_error_code_and_not_a_key_in_the_message(code, advice, capsys) -> None:
    with pytest.raises(SystemExit):
        failures.fail(ClientError(transient(code, "")))
    assert advice in capsys.readouterr().err
    with pytest.raises(SystemExit):
        failures.fail(ClientError(transient("forbidden", f"cannot read 'hosts/{code}'")))
    assert advice not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("error", "lookalike", "advice"),
    [
        (deadline_exceeded(), transient("forbidden", f"cannot read '{deadline_exceeded()}'"), "--timeout"),
        (deadline_exceeded(), transient("deadline", "the client's thread is blocked"), "--timeout"),
        (
            ClientError(transient("no_leader", missing_quorum(["n1", "n2"], {"n2": 9}))),
            transient("no_leader", "an election is in progress"),
            "cluster recover",
        ),
        (
            ClientError(replace(transient("no_leader", "any text"), fields={"cause": "no_quorum"})),
            transient("forbidden", "cannot read 'NO QUORUM'"),
            "cluster recover",
        ),
    ],
)
def test_advice_follows_the_specific_cause(error, lookalike, advice, capsys) -> None:
    with pytest.raises(SystemExit):
        failures.fail(error)
    assert advice in capsys.readouterr().err
    with pytest.raises(SystemExit):
        failures.fail(ClientError(lookalike))
    assert advice not in capsys.readouterr().err
