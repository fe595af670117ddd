"""The checker accepts a correct history, and rejects each way of breaking it."""

from __future__ import annotations

import pytest

from tests.model.checker import check
from tests.model.history import Failure, Message
from tests.model.runs import ALL, A, Run
from tests.model.store import (
    Delete,
    Get,
    Grant,
    Increment,
    Item,
    KeepAlive,
    Lock,
    Put,
    Range,
    Revoke,
    Transaction,
    Unlock,
)


@pytest.fixture
def run():
    """Revision 2 puts a, revision 3 puts b and c, and revision 4 puts a again."""
    run = Run()
    run.call(Put("a", "1"))
    run.call(Transaction(success=(Put("b", "2"), Put("c", "3"))))
    run.call(Put("a", "4"))
    return run


def test_correct_history_is_accepted(run):
    run.call(Get(ALL, limit=2))
    run.call(Get(A, stale=True), {"items": [{"value": "1"}]})
    run.call(Get(A, revision=3), {"items": [Item("a", "1", 2, 2, 1)]})
    run.watch(1, run.events(2, 3), Message("progress", 3), run.events(4))
    check(run.history)


def test_only_a_stale_read_may_see_a_member_without_data(run):
    run.respond(run.history.begin("client", Get(A, stale=True)), {"items": []}, 0)
    check(run.history)
    run.respond(run.history.begin("client", Get(A)), {"items": []}, 0)
    assert run.is_rejected("linearizability")


def test_stale_read_is_rejected(run):
    run.call(Get(A), {"items": [{"value": "1"}]})
    assert run.is_rejected("response")


def test_read_must_not_go_back_behind_another_read(run):
    run.lose_response(Put("a", "5"))
    run.commit(Put("a", "5"))
    run.call(Get(A), {"items": [{"value": "4"}]})
    run.call(Get(A), {"items": [{"value": "5"}]})
    check(run.history)
    run.call(Get(A), {"items": [{"value": "4"}]})
    assert run.is_rejected("response")


def test_list_must_show_the_revision_that_it_reports(run):
    call = run.history.begin("client", Get(ALL))
    result = run.commit(Get(ALL))
    run.call(Put("d", "5"))
    run.respond(call, result, run.revision)
    assert run.is_rejected("response")


def test_truncated_delete_is_rejected(run):
    call = run.history.begin("client", Delete(ALL))
    run.respond(call, {"deleted": run.commit(Delete(ALL, limit=2))["deleted"]}, run.revision)
    assert run.is_rejected("response")


def test_write_with_unknown_outcome_happens_at_most_once(run):
    run.lose_response(Increment("n", 1))
    check(run.history)
    run.commit(Increment("n", 1))
    check(run.history)
    run.commit(Increment("n", 1))
    assert run.is_rejected("write")


def test_write_reported_as_not_applied_must_not_happen(run):
    run.history.begin("client", Put("a", "5")).failures.append((1.0, Failure("no_leader", unknown=False)))
    run.commit(Put("a", "5"))
    assert run.is_rejected("write")


def test_ambiguous_deletes_are_matched_with_their_revisions(run):
    """The newer request explains both revisions, and the older one only the first."""
    run.call(Delete(Range("b", "z")))
    run.lose_response(Delete(A))
    run.lose_response(Delete(ALL))
    run.commit(Delete(A))
    run.call(Put("b", "5"))
    run.commit(Delete(ALL))
    check(run.history)


@pytest.mark.parametrize(
    "messages",
    [
        pytest.param(lambda run: [run.events(2), run.events(4)], id="gap"),
        pytest.param(lambda run: [run.events(2, 3), run.events(3)], id="repeat"),
        pytest.param(lambda run: [run.events(3, 2, 4)], id="order"),
        pytest.param(lambda run: [run.events(2), Message("events", 3, run.events(3).events[:1])], id="split"),
        pytest.param(lambda run: [run.events(2), Message("progress", 3)], id="early progress"),
        pytest.param(lambda run: [run.events(2, 3), Message("progress", 2)], id="progress goes back"),
    ],
)
def test_broken_watch_is_rejected(run, messages):
    run.watch(1, *messages(run))
    assert run.is_rejected("watch")


def test_watch_must_not_be_compacted_without_reason(run):
    run.watch(2, Message("compacted"))
    assert run.is_rejected("compaction")


@pytest.mark.parametrize(("after_s", "accepted"), [(1.0, False), (2.0, True), (10.0, False)])
def test_lease_ends_neither_early_nor_much_later(run, after_s, accepted):
    run.call(Grant(7, 2), {})
    run.call(Put("a", "5", lease=7))
    run.offset_s += 1.5
    run.call(KeepAlive(7), {})
    run.offset_s += after_s
    run.commit(Revoke(7), expired=True)
    if accepted:
        check(run.history)
    else:
        assert run.is_rejected("lease")


@pytest.mark.parametrize(
    ("protocol", "has_other_key", "accepted"),
    [("Rest", False, True), ("Rest", True, False), ("Grpc", False, False)],
)
def test_unlock_ends_only_a_lease_without_other_keys(run, protocol, has_other_key, accepted):
    run.call(Grant(7, 60), {})
    run.call(Put("lock/7", "", lease=7))
    if has_other_key:
        run.call(Put("a", "5", lease=7))
    unlock = run.history.begin("client", Unlock("lock", 7, token=run.revision))
    unlock.attempts.append(protocol)
    run.commit(Delete(Range.key("lock/7")))
    run.respond(unlock, {})
    run.call(KeepAlive(7), {"rejected": "lease_not_found"})
    if accepted:
        check(run.history)
    else:
        assert run.is_rejected("lease")


def test_lock_goes_only_to_the_oldest_claim(run):
    for lease in (7, 8):
        run.call(Grant(lease, 60), {})
        call = run.history.begin("client", Lock("lock", lease))
        run.commit(Put(f"lock/{lease}", "", lease))
        run.respond(call, {"token": run.revision})
        if lease == 7:
            check(run.history)
    assert run.is_rejected("response")
