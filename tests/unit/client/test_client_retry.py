"""The retry policy: what is retried, what is not, and which outcome is reported."""

from __future__ import annotations

import json
from random import Random

import pytest

from raftkv.client.responses import (
    BadRequest,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    Problem,
    Response,
    Unavailable,
)
from raftkv.client.retry import (
    IN_FLIGHT_MAX,
    SPAN_MAX,
    Accept,
    Again,
    Attempts,
    Fail,
    KeyNumbers,
    Step,
)


def attempts(*, write: bool = True, keyed: bool = True) -> Attempts:
    return Attempts(write=write, keyed=keyed, random=Random(1))


def rejection(
    status: int,
    code: str,
    *,
    outcome: str = "not_applied",
    retryable: bool = False,
    settled: bool = False,
    **headers: str,
) -> Response:
    document = {"code": code, "outcome": outcome, "retryable": retryable, "settled": settled, "detail": ""}
    return Response(
        status, {"content-type": "application/problem+json", **headers}, json.dumps(document).encode()
    )


NO_LEADER = rejection(503, "no_leader", retryable=True)
TIMED_OUT = rejection(504, "commit_timeout", outcome="unknown", retryable=True)


def test_success_and_not_modified_are_results() -> None:
    for status in (200, 201, 202, 304):
        assert attempts().responded(Response(status, {}, b"")) == Accept()


def test_unapplied_write_is_retried_without_a_key() -> None:
    for step in (attempts(keyed=False).responded(NO_LEADER), attempts(keyed=False).not_sent("refused")):
        assert isinstance(step, Again)


def test_possibly_applied_write_is_retried_only_with_a_key() -> None:
    for attempt in ("timed out", "lost"):

        def step_of(state: Attempts, attempt: str = attempt) -> Step:
            return state.lost("reset") if attempt == "lost" else state.responded(TIMED_OUT)

        assert isinstance(step_of(attempts(keyed=True)), Again)
        step = step_of(attempts(keyed=False))
        assert isinstance(step, Fail)
        assert isinstance(step.error, OutcomeUnknown)
        assert isinstance(step_of(attempts(write=False, keyed=False)), Again)


def test_unknown_outcome_survives_a_later_rejection() -> None:
    """One attempt was lost. That the next was not applied says nothing about the first."""
    in_doubt = attempts()
    in_doubt.lost("reset")
    in_doubt.responded(NO_LEADER)
    assert isinstance(in_doubt.out_of_time(), OutcomeUnknown)


def test_forgotten_idempotency_key_leaves_the_outcome_unknown() -> None:
    step = attempts().responded(rejection(422, "idempotency_expired", outcome="unknown"))
    assert isinstance(step, Fail)
    assert isinstance(step.error, OutcomeUnknown)


@pytest.mark.parametrize("code", ["value_too_large", "idempotency_mismatch", "unauthenticated"])
def test_rejection_after_a_lost_attempt_leaves_the_outcome_unknown(code: str) -> None:
    """The rejecting node may have other limits or not know the token yet, so it settles only its own
    attempt."""
    fresh = attempts().responded(rejection(413, code))
    assert isinstance(fresh, Fail)
    assert isinstance(fresh.error, BadRequest)
    in_doubt = attempts()
    in_doubt.lost("reset")
    assert isinstance(in_doubt.responded(rejection(413, code)), Again)
    assert isinstance(in_doubt.out_of_time(), OutcomeUnknown)


def test_state_machine_result_resolves_a_lost_attempt() -> None:
    in_doubt = attempts()
    in_doubt.lost("reset")
    step = in_doubt.responded(rejection(412, "precondition_failed", settled=True, etag='"7"'))
    assert isinstance(step, Fail)
    assert isinstance(step.error, PreconditionFailed)
    assert step.error.current == 7
    assert step.error.outcome == "not_applied"


def test_deadline_means_not_applied_if_no_attempt_is_in_doubt() -> None:
    retrying = attempts()
    retrying.responded(NO_LEADER)
    error = retrying.out_of_time()
    assert isinstance(error, Unavailable)
    assert error.outcome == "not_applied"
    assert error.problem.code == "no_leader"
    assert isinstance(attempts().out_of_time(), Unavailable)


def test_a_write_that_is_in_doubt_says_if_the_cluster_has_no_leader() -> None:
    in_doubt = attempts()
    in_doubt.lost("reset")
    assert str(in_doubt.out_of_time()) == "connection_lost: reset"
    in_doubt.refused(Problem(503, "no_leader", "NO QUORUM", "not_applied", retryable=True), {})
    error = in_doubt.out_of_time()
    assert isinstance(error, OutcomeUnknown)
    assert str(error) == "connection_lost: reset (last response: NO QUORUM)"


@pytest.mark.parametrize("cause", ["no_quorum", None])
def test_a_write_that_is_in_doubt_keeps_the_cause_of_a_lost_quorum(cause: str | None) -> None:
    in_doubt = attempts()
    in_doubt.lost("reset")
    in_doubt.refused(Problem(503, "no_leader", "", "not_applied", True, fields={"cause": cause}), {})
    assert in_doubt.out_of_time().problem.fields.get("cause") == cause


def test_missing_key_is_not_retried() -> None:
    step = attempts(write=False, keyed=False).responded(rejection(404, "key_not_found"))
    assert isinstance(step, Fail)
    assert isinstance(step.error, NotFound)


def test_in_flight_is_retried_and_leaves_the_outcome_in_doubt() -> None:
    waiting = attempts()
    step = waiting.responded(rejection(409, "in_flight", outcome="unknown", retryable=True))
    assert isinstance(step, Again)
    assert isinstance(waiting.out_of_time(), OutcomeUnknown)


def test_proxy_5xx_is_ambiguous_but_4xx_is_not() -> None:
    bad_gateway = Response(502, {"content-type": "text/html"}, b"<h1>Bad Gateway</h1>")
    step = attempts(keyed=False).responded(bad_gateway)
    assert isinstance(step, Fail)
    assert isinstance(step.error, OutcomeUnknown)
    assert isinstance(attempts().responded(bad_gateway), Again)
    step = attempts().responded(Response(403, {"content-type": "text/html"}, b"no"))
    assert isinstance(step, Fail)
    assert isinstance(step.error, BadRequest)


@pytest.mark.parametrize(
    ("body", "expected"), [(b"\n<!DOCTYPE html>", ""), (b"", ""), (b"no route\n", ": no route")]
)
def test_response_from_a_foreign_server_is_reported(body: bytes, expected: str) -> None:
    """The port may be wrong, and an HTML page would hide that."""
    step = attempts().responded(Response(404, {}, body))
    assert isinstance(step, Fail)
    assert step.error.problem.detail == (
        f"status 404 from a proxy or another server, not from a raftkv node{expected}"
    )


def test_an_internal_error_of_a_write_is_unknown_and_final() -> None:
    step = attempts().responded(rejection(500, "internal", outcome="unknown"))
    assert isinstance(step, Fail)
    assert isinstance(step.error, OutcomeUnknown)


def test_backoff_grows_with_jitter_and_is_bounded() -> None:
    waiting = attempts()
    delays = []
    for _ in range(40):
        step = waiting.responded(NO_LEADER)
        assert isinstance(step, Again)
        delays.append(step.delay_s)
    assert 0.01 <= delays[0] <= 0.02
    assert all(0.25 <= delay <= 0.5 for delay in delays[10:])
    assert len(set(delays[10:])) > 20


def test_retry_after_of_a_full_queue_is_obeyed_within_a_bound() -> None:
    for text, minimum, maximum in (("1", 1, 1), ("3600", 5, 5), ("soon", 0, 1)):
        step = attempts().responded(rejection(429, "overloaded", retryable=True, **{"retry-after": text}))
        assert isinstance(step, Again)
        assert minimum <= step.delay_s <= maximum


def test_sequence_numbers_start_at_one_and_bound_writes_in_flight() -> None:
    numbers = KeyNumbers()
    taken = [numbers.take() for _ in range(IN_FLIGHT_MAX)]
    assert taken == list(range(1, IN_FLIGHT_MAX + 1))
    assert not numbers.free()
    numbers.done(17)
    assert numbers.take() == IN_FLIGHT_MAX + 1


def test_no_number_lags_behind_by_more_than_the_window() -> None:
    """The cluster forgets numbers that are 1,024 behind, so an old write in flight blocks new ones."""
    numbers = KeyNumbers()
    oldest = numbers.take()
    highest = oldest
    while numbers.free():
        highest = numbers.take()
        numbers.done(highest)
    assert highest - oldest == SPAN_MAX - 1
    numbers.done(oldest)
    assert numbers.free()


def test_first_failure_is_final_without_retries() -> None:
    attempts = Attempts(write=False, keyed=False, random=Random(1), patient=False)
    step = attempts.not_sent("refused")
    assert isinstance(step, Fail)
    assert isinstance(step.error, Unavailable)
    assert step.error.problem.code == "unreachable"


def test_a_dead_node_does_not_hide_why_another_refused() -> None:
    request = attempts()
    request.refused(Problem(503, "not_ready", "it has a successor", "not_applied", retryable=True), {})
    request.not_sent("connection refused")
    error = request.out_of_time()
    assert error.problem.code == "unreachable"
    assert "it has a successor" in str(error)


@pytest.mark.parametrize(("status", "at_limit"), [(429, True), (503, False)])
def test_a_node_s_limit_is_told_from_its_failure(status: int, at_limit: bool) -> None:
    request = attempts()
    request.responded(rejection(status, "overloaded", retryable=True))
    assert request.is_at_limit is at_limit


@pytest.mark.parametrize(
    ("codes", "reported"),
    [([], "unreachable"), (["no_leader"], "no_leader"), (["no_leader", "draining"], "unreachable")],
)
def test_a_dead_node_does_not_hide_that_another_has_no_leader(codes: list[str], reported: str) -> None:
    request = attempts()
    for code in codes:
        request.responded(rejection(503, code, retryable=True))
    request.not_sent("connection refused")
    request.not_sent("connection refused")
    error = request.out_of_time()
    assert isinstance(error, Unavailable)
    assert error.problem.code == reported
    assert "connection refused" in str(error)
