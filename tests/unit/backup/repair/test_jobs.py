"""A job's health, and the inventory from which every pass begins."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.backup.layout.catalogue import Catalogue, Chain
from raftkv.backup.repair import jobs
from raftkv.backup.repair.jobs import CONFLICTS_MAX, STALL_TIMEOUT_S, Job, take_inventory
from raftkv.errors import StoreFenced, StoreUnavailable
from tests.unit.leader import run_now


@pytest.fixture
def member() -> Mock:
    return Mock(**{"leading_term.return_value": 1})


@pytest.fixture
def job(member: Mock) -> Job:
    job = Job("test", run_now, member)
    job.begin(1)
    return job


@pytest.mark.parametrize("leading_term", [1, 2])
def test_only_conflicts_that_go_on_under_one_leader_are_a_failure(job, member, leading_term: int) -> None:
    for _ in range(2):
        job.succeed()
        for _ in range(CONFLICTS_MAX):
            job.begin(1)
            job.conflict(StoreFenced("fenced"))
        assert job.error == ""
    member.leading_term.return_value = leading_term

    job.conflict(StoreFenced("fenced"))

    assert job.error == ("fenced" if leading_term == 1 else "")


def test_a_failure_is_logged_once_and_ends_with_its_term(job: Job, caplog) -> None:
    job.fail(StoreUnavailable("first", reason="io"))
    job.fail(StoreUnavailable("second", reason="io"))
    assert (len(caplog.records), job.problem()) == (1, "second")

    job.begin(2)

    assert job.error == ""


def test_a_stopped_job_takes_no_further_step(job: Job, member: Mock) -> None:
    job.step()
    job.stop()
    member.leading_term.return_value = None

    with pytest.raises(StoreFenced):
        job.step()


async def test_a_job_stalls_only_during_a_call_that_takes_no_steps(job: Job, monkeypatch) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(jobs, "time", SimpleNamespace(monotonic=clock))

    def stalls() -> bool:
        clock.return_value += STALL_TIMEOUT_S + 1
        return bool(job.problem())

    assert await job.call(lambda: (stalls(), job.step(), job.problem())) == (True, None, "")
    assert not stalls()


@pytest.mark.parametrize(
    ("state", "retired_index", "is_restorable", "is_needed"),
    [
        ("live", 0, False, True),
        ("retired", 11, True, True),
        ("retired", 10, True, False),
        ("retired", 11, False, False),
        ("condemned", 11, True, False),
    ],
)
async def test_a_store_must_have_what_a_key_or_a_backup_refers_to(
    member: Mock, monkeypatch, state: str, retired_index: int, is_restorable: bool, is_needed: bool
) -> None:
    async def scan(_: object):
        yield [Mock(number=1, size=5, state=state, first_index=2, retired_index=retired_index)]

    monkeypatch.setattr(jobs, "scan_objects", scan)
    catalogue = Catalogue(cluster="c", log=(Chain(21),), values_floor=0 if is_restorable else 30)
    member.first_index.return_value = 10

    inventory = await take_inventory(member, catalogue, catalogue)

    assert (inventory.sizes, inventory.optional) == (({1: 5}, set()) if is_needed else ({}, {1}))
