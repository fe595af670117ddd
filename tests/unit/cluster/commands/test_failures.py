"""What a command says while its client retries, and after a request fails."""

import logging
from dataclasses import replace
from random import Random

import pytest

from cluster.commands import failures
from raftkv.client import ClientError
from raftkv.client.responses import deadline_exceeded, transient
from raftkv.client.retry import Attempts


def test_a_retry_is_reported_with_the_advice_for_its_cause(monkeypatch, capsys) -> None:
    monkeypatch.setattr(failures, "QUIET_RETRIES_S", 0)
    monkeypatch.setattr(failures, "RETRY_REPORT_GAP_S", 0)
    monkeypatch.setattr(logging.getLogger("raftkv.client"), "disabled", True)
    attempts = Attempts(write=False, keyed=False, random=Random(0))
    refusal = replace(transient("no_leader", "any text"), fields={"cause": "no_quorum"})
    with failures.report_retries():
        attempts.refused(refusal, {})
    report, advice = capsys.readouterr().err.splitlines()
    assert report == "raftkv: still trying: no_leader: any text"
    assert "cluster recover" in advice

    attempts.refused(refusal, {})
    assert not capsys.readouterr().err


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
            ClientError(replace(transient("no_leader", "any text"), fields={"cause": "no_quorum"})),
            transient("forbidden", "cannot read 'NO QUORUM'"),
            "cluster recover",
        ),
        (
            ClientError(replace(transient("no_leader", "any text"), fields={"cause": "no_quorum"})),
            transient("no_leader", "an election is in progress"),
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
