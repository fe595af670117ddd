"""Every guard against a bug of PySyncObj is needed: without it, a test fails."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from pysyncobj import SyncObj

from raftkv.raft.core import guards
from raftkv.raft.core.core import Core
from raftkv.raft.core.election import Election
from raftkv.raft.core.replication import Replication
from raftkv.raft.engine import Engine
from tests.unit.raft import test_engine, test_membership
from tests.unit.raft.bench import Trio
from tests.unit.raft.core import test_core_against_stock as against_stock


def nothing(*_):
    pass


def always(*_):
    return True


# Maps each guard to a replacement that disables it, and to the test that must then fail.
GUARDS = {
    "verified_commit_index": (
        lambda message, _: message.commit_index,
        against_stock.test_heartbeat_commits_only_up_to_what_it_verified,
    ),
    "matching_commit_index": (
        lambda _, message: message.index,
        against_stock.test_commit_applies_only_if_the_log_has_that_entry,
    ),
    "skip_known_entries": (
        lambda _, message: (message.prev_log_index, message.prev_log_term, message.entries),
        against_stock.test_resent_range_does_not_shorten_the_log,
    ),
    "last_verified_index": (lambda *_: 1 << 62, against_stock.test_late_heartbeat_does_not_shorten_the_log),
    "is_from_member": (always, test_membership.test_an_empty_disk_under_a_voters_name_elects_nobody),
    "is_new_vote": (always, against_stock.test_a_voter_counts_once),
    "is_for_this_term": (always, against_stock.test_acknowledgement_of_another_term_is_not_counted),
    "after_sync": (lambda _: 0, against_stock.test_acknowledgements_and_votes_wait_for_the_disk),
    "last_synced_index": (
        lambda raft: raft.last_index,
        against_stock.test_leader_counts_itself_only_after_its_own_sync,
    ),
    "commit_index_within_log": (
        lambda raft: raft.commit_index,
        against_stock.test_commit_index_beyond_the_log_is_not_trusted,
    ),
    "never_split_entries": (nothing, against_stock.test_entries_near_a_multiple_of_64_kib_arrive),
    "keep_entries_in_flight": (nothing, against_stock.test_an_acknowledgement_resends_nothing_in_flight),
    "report_silent_peers": (
        nothing,
        against_stock.test_leader_without_majority_steps_down_within_an_election_timeout,
    ),
}

# The fixes outside guards.py. Those for rows 3, 4, 5 and 9 are covered by the simulation's mutants.
OTHER_FIXES = {
    (Engine, "fail"): (nothing, test_engine.test_entry_that_cannot_be_applied_stops_the_node),
    (Core, "_SyncObj__doApplyCommand"): (
        SyncObj._SyncObj__doApplyCommand,
        against_stock.test_no_frame_is_unpickled,
    ),
    (Replication, "broadcast_commit"): (nothing, against_stock.test_entries_and_commits_are_sent_immediately),
    (Election, "_start_pre_vote"): (
        Election.campaign,
        against_stock.test_isolated_member_does_not_raise_its_term,
    ),
}
FIXES = {(guards, name): removal for name, removal in GUARDS.items()} | OTHER_FIXES


def run(test, directory: Path) -> None:
    directory.mkdir()
    with pytest.MonkeyPatch.context() as monkeypatch:
        fixtures = SimpleNamespace(monkeypatch=monkeypatch, tmp_path=directory, trio=Trio())
        test(*(getattr(fixtures, name) for name in inspect.signature(test).parameters))


# The stock class leaves its .meta file open.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")
@pytest.mark.parametrize(("owner", "name"), FIXES, ids=[name for _, name in FIXES])
def test_removing_a_guard_fails_a_test(owner, name, monkeypatch, tmp_path) -> None:
    unguarded, test = FIXES[owner, name]
    run(test, tmp_path / "with")
    monkeypatch.setattr(owner, name, unguarded)
    with pytest.raises((AssertionError, KeyError, ValueError)):
        run(test, tmp_path / "without")


def test_every_guard_is_removed_here_and_listed_in_the_docs() -> None:
    defined = {
        name for name, value in vars(guards).items() if getattr(value, "__module__", "") == guards.__name__
    }
    page = (Path(__file__).parents[4] / "docs/internals/pysyncobj.md").read_text()

    assert set(GUARDS) == defined
    assert defined <= set(re.findall(r"`(\w+)`", page))
