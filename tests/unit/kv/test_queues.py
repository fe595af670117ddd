"""The commands of work queues, the search for ready jobs, and the allowance."""

from __future__ import annotations

from itertools import count
from random import Random
from unittest.mock import Mock

import pytest

from raftkv.kv import operations as op
from raftkv.kv import queue_stats, queues
from raftkv.kv.command import decode, encode
from raftkv.kv.image import Layout
from raftkv.kv.operations import queues as commands
from raftkv.kv.operations.increment import NotANumber
from raftkv.kv.operations.leases import LeaseRefused
from raftkv.kv.operations.operation import ALL_KEYS, PendingWrites, Sizes
from raftkv.kv.operations.queues import (
    AddDelayedJob,
    AddJob,
    ClaimJob,
    ClaimLost,
    CompleteJob,
    Enqueue,
    EnqueueDelayed,
    FailJob,
    JobClaimed,
    NoJobReady,
    NoSpaceForClaim,
    ReleaseJob,
)
from raftkv.kv.operations.values import TrimHistory
from raftkv.kv.queue_allowance import ALLOWANCE_KEYS
from raftkv.kv.queue_stats import JobCounts, count_jobs
from raftkv.kv.quotas import BeyondQuota, PrefixQuota
from raftkv.levels import LEVEL_MIN
from raftkv.raft.protocol import PROTOCOL
from tests.support.seeds import seeds
from tests.unit.kv.logs import shrink_steps
from tests.unit.kv.stored_log import VALUE, Log
from tests.unit.kv.totals import assert_totals
from tests.unit.snapshot_samples import reloaded

HOUR_MS = 3_600_000
BACKOFF = {"backoff_ms": HOUR_MS, "backoff_ms_max": HOUR_MS}


def key(folder: str, id: int) -> bytes:
    return b"q/%b/%012d" % (folder.encode(), id)


def txn(*steps: op.Step) -> op.Transaction:
    return op.Transaction((), steps, ())


class Queue(Log):
    """A machine with a queue. `finish` ends the latest claim."""

    def __init__(self, jobs: int = 0, name: bytes = b"q", level: int = PROTOCOL) -> None:
        super().__init__()
        self(op.BeginTerm(1000, 1 << 40, 1 << 40, 0, cluster_level=level))
        self.name, self.is_out_of_space, self._leases = name, False, count(1)
        for _ in range(jobs):
            self(AddJob(name, b"job"))

    def limit(self, by: str) -> None:
        self.is_out_of_space = by == "disk"
        if by != "disk":
            self(op.SetPrefixQuota(b"q", PrefixQuota(**{by: 0})))

    def claim(self):
        self.lease = next(self._leases)
        self.claimed = self(
            ClaimJob(self.name, HOUR_MS, lease=self.lease, is_out_of_space=self.is_out_of_space)
        )
        return int(self.claimed.job.key[-12:]) if isinstance(self.claimed, JobClaimed) else None

    def finish(self, kind: type = CompleteJob, **fields):
        return self(
            kind(
                self.name,
                self.claimed.token,
                **fields,
                lease=self.lease,
                is_out_of_space=self.is_out_of_space,
            )
        )

    def contents(self) -> dict[bytes, bytes]:
        return {item.key: item.value for item in self.machine.scan(b"", None, ALL_KEYS)}


@pytest.mark.parametrize("last", [None, b"1", b"-3"])
def test_a_new_job_comes_after_the_waiting_ones_whatever_the_counter_says(last: bytes | None) -> None:
    queue = Queue(10)
    queue(txn(op.Delete(key("jobs", 2)), op.Put(b"q/jobs/1-note", b"")))
    queue(op.Delete(b"q/last") if last is None else op.Put(b"q/last", last))
    assert [queue(AddJob(b"q", b"new")).id for _ in range(2)] == [11, 12]


@pytest.mark.parametrize("folder", ["dead", "attempts", "errors", "taken"])
def test_a_new_job_inherits_no_key_of_another(folder: str) -> None:
    queue = Queue()
    queue(txn(*(op.Put(key(folder, id), b"9") for id in range(1, 11))))
    assert queue(AddJob(b"q", b"")).id > 10


@pytest.mark.parametrize("last", [b"500\n", b"", b"9" * 33, b"9" * 5_000], ids=len)
def test_a_counter_that_is_not_a_number_is_reported(last: bytes) -> None:
    queue = Queue()
    queue(op.Put(b"q/last", last))
    assert isinstance(queue(AddJob(b"q", b"")), NotANumber)


def test_the_keys_of_a_nested_queue_are_not_jobs_of_the_outer_one() -> None:
    queue = Queue(2, b"q/jobs")
    queue.claim()
    queue.finish(FailJob, error=b"why", attempts_max=1)
    assert queue.claim() == 2
    assert queue(ClaimJob(b"q", HOUR_MS, lease=99)) == NoJobReady()


def test_the_ids_end_at_64_bits() -> None:
    queue = Queue()
    queue(op.Put(b"q/last", b"%d" % (2**63 - 2)))
    assert queue(AddJob(b"q", b"")).id == 2**63 - 1
    assert isinstance(queue(AddJob(b"q", b"")), NotANumber)


def test_a_dead_letter_does_not_overwrite_another() -> None:
    queue = Queue(1)
    queue(op.Put(key("dead", 1), b"restored"))
    queue.claim()
    queue.finish(FailJob, attempts_max=1)
    assert [queue.contents()[key("dead", id)] for id in (1, 2)] == [b"restored", b"job"]


def test_an_offloaded_job_becomes_a_dead_letter_without_being_read() -> None:
    queue = Queue()
    queue.cold(key("jobs", 1))
    queue.claim()
    assert queue.finish(FailJob, attempts_max=1).state == "dead"
    queue.reload()
    assert queue.resolved(queue.machine.get(key("dead", 1))).value == VALUE
    assert_totals(queue.machine)


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("full", [None, b"q/", b"q/dead/"])
@pytest.mark.parametrize("ending", [FailJob, ReleaseJob, CompleteJob])
def test_an_offloaded_value_is_live_exactly_while_a_key_has_it(
    ending: type, full: bytes | None, is_large: bool
) -> None:
    queue = Queue()
    if is_large:
        queue(queue.upload(key("jobs", 1), len(VALUE)))
    else:
        queue.cold(key("jobs", 1))
    queue(op.Put(key("attempts", 1), b"1"))
    queue.claim()
    if full:
        queue(op.SetPrefixQuota(full, PrefixQuota(keys=0)))
    is_kept = ending is not CompleteJob
    queue.finish(ending, **({"attempts_max": 1, "error": b"why"} if is_kept else {}))
    assert (key("dead", 1) in queue.contents()) == (is_kept and full != b"q/dead/")
    assert_totals(queue.machine)
    assert queue.machine.objects.live_bytes == is_kept * len(VALUE)
    queue(op.DeletePrefix(b"q/", ALL_KEYS))
    assert_totals(queue.machine)


def test_a_repeated_claim_restarts_the_ttl_of_its_lease() -> None:
    queue = Queue(1)
    queue.claim()
    before = queue.machine.leases.get(queue.lease)
    queue.now_ms += 1_000
    assert queue(ClaimJob(b"q", 5_000, lease=queue.lease)).ttl_ms == HOUR_MS
    assert queue.machine.leases.get(queue.lease) != before


@pytest.mark.parametrize("ending", [FailJob, ReleaseJob])
def test_a_job_that_was_deleted_while_it_ran_leaves_no_keys(ending: type) -> None:
    queue = Queue(1)
    queue.claim()
    queue(op.Delete(key("jobs", 1)))
    assert queue.finish(ending, error=b"why", attempts_max=1).state == "completed"
    assert list(queue.contents()) == [b"q/last"]


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("is_deleted_first", [False, True])
@pytest.mark.parametrize(
    ("ending", "fields", "state"),
    [
        (CompleteJob, {}, "completed"),
        (FailJob, {"error": b"why", **BACKOFF}, "ready"),
        (FailJob, {"error": b"why", "attempts_max": 1}, "ready"),
        (ReleaseJob, {"error": b"why"}, "ready"),
        (ReleaseJob, {"error": b"why", "attempts_max": 1}, "ready"),
    ],
)
def test_a_job_that_is_written_during_an_attempt_runs_as_a_new_one(
    ending: type, fields: dict, state: str, is_deleted_first: bool, is_full: bool
) -> None:
    queue = Queue(1)
    queue(op.Put(key("attempts", 1), b"5"))
    queue.claim()
    queue(txn(*[op.Delete(key("jobs", 1))] * is_deleted_first, op.Put(key("jobs", 1), b"new")))
    if is_full:
        queue.limit("keys")
    assert queue.finish(ending, **fields).state == state
    assert (queue.contents(), queue.machine.leases.count) == ({key("jobs", 1): b"new", b"q/last": b"1"}, 0)
    assert (queue.claim(), queue.claimed.attempt, queue.finish().state) == (1, 1, "completed")
    assert list(queue.contents()) == [b"q/last"]


@pytest.mark.parametrize("past", ["killed", "failed", "dead"])
def test_a_job_inherits_no_attempt_from_an_earlier_one_of_its_name(past: str) -> None:
    queue = Queue(1)
    queue.claim()
    if past == "killed":
        queue(op.EndLease(queue.lease))
    else:
        queue.finish(FailJob, error=b"why", attempts_max=int(past == "dead"))
    queue(op.Put(key("jobs", 1), b"new"))
    assert (queue.claim(), queue.claimed.attempt, queue.claimed.previous_error) == (1, 1, b"")
    queue.finish(FailJob, error=b"again")
    assert (queue.claim(), queue.claimed.attempt, queue.claimed.previous_error) == (1, 2, b"again")


def test_an_imported_job_keeps_its_attempts() -> None:
    queue = Queue()
    for folder, value in (("attempts", b"3"), ("errors", b"why"), ("jobs", b"job")):
        queue(op.Put(key(folder, 1), value))
    assert (queue.claim(), queue.claimed.attempt, queue.claimed.previous_error) == (1, 4, b"why")


def test_a_job_that_is_offloaded_while_it_runs_is_still_completed() -> None:
    queue = Queue(1)
    queue.claim()
    queue(TrimHistory(queue.machine.revision))
    assert queue(queue.moves(key("jobs", 1))).count == 1
    queue.finish()
    assert list(queue.contents()) == [b"q/last"]


def test_the_logs_of_earlier_levels_complete_a_job_whatever_its_revision() -> None:
    queue = Queue(1, level=LEVEL_MIN)
    queue.claim()
    queue(op.Put(key("jobs", 1), b"new"))
    queue.finish()
    assert list(queue.contents()) == [b"q/last"]


def test_a_delay_survives_a_restart_and_is_no_attempt() -> None:
    queue = Queue()
    queue(AddDelayedJob(b"q", b"later", delay_ms=HOUR_MS))
    queue(AddJob(b"q", b"now"))
    queue.machine = reloaded(queue.machine, list(Layout)[-1])
    assert [queue.claim(), queue.claim()] == [2, None]
    lease = queue.machine.get(key("taken", 1)).lease
    assert queue.machine.leases.get(lease).ttl_ms == HOUR_MS
    queue(op.EndLease(lease))
    assert (queue.claim(), queue.claimed.attempt) == (1, 1)


@pytest.mark.parametrize(("keys_max", "leases_max", "fits"), [(3, 1, True), (2, 1, False), (3, 0, False)])
def test_a_job_is_added_with_its_delay_or_not_at_all(keys_max, leases_max, fits, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.kv.operations.leases.LEASES_MAX", leases_max)
    queue = Queue()
    queue(op.SetPrefixQuota(b"q", PrefixQuota(keys=keys_max)))
    assert queue(AddDelayedJob(b"q", b"", delay_ms=HOUR_MS)).failed != fits
    assert (len(queue.contents()), queue.machine.leases.count) == ((3, 1) if fits else (0, 0))


def test_a_transaction_adds_jobs_as_the_commands_of_the_queue_do() -> None:
    alone, together = Queue(1), Queue(1)
    ids = [alone(AddDelayedJob(b"q", b"later", delay_ms=HOUR_MS)).id, alone(AddJob(b"q", b"now")).id]
    nested = op.RangeTransaction((), (Enqueue(b"q", b"now"),), ())
    done = together(txn(EnqueueDelayed(b"q", b"later", delay_ms=HOUR_MS), nested))
    assert [done.responses[0].id, done.responses[1].responses[0].id] == ids == [2, 3]
    together.reload()
    assert together.contents() == alone.contents()
    assert [together.claim() for _ in range(3)] == [1, 3, None]
    together(op.EndLease(together.machine.get(key("taken", 2)).lease))
    assert together.claim() == 2


@pytest.mark.parametrize("cause", ["a later step", "the counter", "a quota", "the lease limit"])
def test_a_rejected_transaction_leaves_no_job_and_no_delay(cause: str, monkeypatch) -> None:
    queue = Queue()
    queue(op.Put(b"n", b"x" if cause == "a later step" else b"0"))
    queue(op.Put(b"r/last", b"x" if cause == "the counter" else b"0"))
    queue(op.SetPrefixQuota(b"q/", PrefixQuota(keys=3 if cause == "a quota" else 4)))
    if cause == "the lease limit":
        monkeypatch.setattr("raftkv.kv.operations.leases.LEASES_MAX", 0)
    before = queue.contents(), queue.machine.revision, 0
    jobs = Enqueue(b"q", b""), EnqueueDelayed(b"q", b"", delay_ms=HOUR_MS), Enqueue(b"r", b"")
    assert queue(txn(*jobs, op.Increment(b"n", 1))).failed
    assert (queue.contents(), queue.machine.revision, queue.machine.leases.count) == before
    assert_totals(queue.machine)


def test_a_transaction_can_make_space_for_its_job() -> None:
    queue = Queue(1)
    queue(op.SetPrefixQuota(b"q/", PrefixQuota(keys=2)))
    assert queue(txn(Enqueue(b"q", b""), op.Delete(key("jobs", 1)))).responses[0].id == 2
    assert_totals(queue.machine)


def test_the_estimates_of_a_transaction_cover_its_job() -> None:
    machine, job = Queue().machine, Enqueue(b"q", VALUE)
    assert txn(job, op.Delete(key("jobs", 0))).growth(Sizes(machine)) > len(VALUE)
    for read in (
        op.Get(key("jobs", 1)),
        *(op.GetRange(start, None, 9, 1 << 20) for start in (b"q", b"q/jobs/0")),
    ):
        assert txn(job, read).response_bytes(PendingWrites(machine)) > len(VALUE)
    assert txn(job, op.Get(b"q/other")).response_bytes(PendingWrites(machine)) == 0


WORKER_READS, WORKER_WRITES = "jobs/ taken/ attempts/ errors/", "taken/ fence/ attempts/ errors/"


@pytest.mark.parametrize(
    ("command", "reads", "writes"),
    [
        (AddJob(b"q", b""), "last", "last jobs/"),
        (AddDelayedJob(b"q", b""), "last", "last jobs/ taken/"),
        (txn(Enqueue(b"q", b"")), "last", "last jobs/"),
        (txn(EnqueueDelayed(b"q", b"")), "last", "last jobs/ taken/"),
        (ClaimJob(b"q", HOUR_MS, lease=1), WORKER_READS, WORKER_WRITES),
        (CompleteJob(b"q", 1, lease=1), WORKER_READS, f"{WORKER_WRITES} jobs/"),
        (FailJob(b"q", 1, lease=1), WORKER_READS, WORKER_WRITES),
        (ReleaseJob(b"q", 1, lease=1), WORKER_READS, WORKER_WRITES),
        (FailJob(b"q", 1, attempts_max=1, lease=1), WORKER_READS, f"{WORKER_WRITES} jobs/ dead/"),
        (ReleaseJob(b"q", 1, attempts_max=1, lease=1), WORKER_READS, f"{WORKER_WRITES} jobs/ dead/"),
    ],
)
def test_a_command_needs_access_to_exactly_the_keys_that_it_uses(command, reads: str, writes: str) -> None:
    command.permit(caller := Mock())
    assert {(check, *arguments) for check, arguments, _ in caller.mock_calls} == {
        ("check_range" if name.endswith("/") else "check_key", role, f"q/{name}".encode())
        for role, names in (("read", reads), ("write", writes))
        for name in names.split()
    }


def test_a_repeated_claim_returns_the_same_job_and_the_first_node_cannot_release_it() -> None:
    queue = Queue(2)
    queue.claim()
    assert queue.finish(ReleaseJob, unless_repeated=True).state == "ready"
    assert (queue.claim(), queue.claimed.attempt) == (1, 1)
    assert queue(ClaimJob(b"q", HOUR_MS, lease=queue.lease)) == queue.claimed
    assert queue(ClaimJob(b"other", HOUR_MS, lease=queue.lease)) == LeaseRefused("exists")
    assert queue.finish(ReleaseJob, unless_repeated=True) == ClaimLost()
    assert queue.finish().state == "completed"


def test_a_worker_cannot_complete_the_job_that_a_late_duplicate_has_claimed() -> None:
    queue = Queue(2)
    queue.claim()
    queue(op.EndLease(queue.lease))
    queue(ClaimJob(b"q", HOUR_MS, lease=99))
    assert queue(ClaimJob(b"q", HOUR_MS, lease=queue.lease)).job.key == key("jobs", 2)
    assert queue.finish() == ClaimLost()


def test_finishing_a_job_keeps_other_keys_of_its_lease() -> None:
    queue = Queue(1)
    queue.claim()
    queue(op.LeasedPut(b"other", b"", lease=queue.lease))
    queue.finish()
    assert list(queue.contents()) == [b"other", b"q/last"]


def test_the_work_of_a_claim_does_not_grow_with_the_delayed_jobs(monkeypatch) -> None:
    queue = Queue(320)
    for _ in range(300):
        queue.claim()
        queue.finish(FailJob, **BACKOFF)
    queue.reload()
    assert queue.claim() == 301
    queue.machine = queue.machine.copy()
    monkeypatch.setattr(queues, "_is_unclaimed", examined := Mock(wraps=queues._is_unclaimed))
    queue(op.DeletePrefix(b"q/fence/", ALL_KEYS))
    queue(op.Delete(key("taken", 7)))
    assert [queue.claim() for _ in range(3)] == [7, 302, 303]
    assert examined.call_count < 10


def fill(queue: Queue, counts: JobCounts) -> None:
    queue(txn(*[Enqueue(queue.name, b"")] * (counts.dead + counts.taken + counts.waiting)))
    queue(txn(*[EnqueueDelayed(queue.name, b"", delay_ms=HOUR_MS)] * counts.delayed))
    for _ in range(counts.dead):
        queue.claim()
        queue.finish(FailJob, attempts_max=1)
    for _ in range(counts.taken):
        queue.claim()


@pytest.mark.parametrize(
    "counts", [JobCounts(0, 0, 0, 0), JobCounts(4, 3, 2, 1), JobCounts(900, 700, 300, 400)]
)
@pytest.mark.parametrize("other", [b"q2", b"q/jobs", b"q/jobs/eu", b"q/dead", b"q/taken"])
def test_the_counts_of_a_queue_include_no_job_of_another(counts: JobCounts, other: bytes) -> None:
    queue = Queue(name=other)
    fill(queue, JobCounts(400, 5, 2, 1))
    queue.name = b"q"
    fill(queue, counts)
    assert count_jobs(queue.machine.items, b"q") == counts
    assert count_jobs(queue.machine.items, other) == (400, 5, 2, 1)


def test_a_claim_counts_only_with_a_job_and_a_lease() -> None:
    queue = Queue()
    fill(queue, JobCounts(3, 1, 1, 0))
    queue(txn(op.Delete(key("jobs", 1)), op.Delete(key("jobs", 5)), op.Put(key("taken", 2), b"")))
    assert count_jobs(queue.machine.items, b"q") == (3, 0, 0, 0)


def test_counting_examines_no_more_keys_as_the_queue_grows(monkeypatch) -> None:
    queue, examined = Queue(), []
    for batch in range(3):
        fill(queue, JobCounts(1_000, 1_000, 0, 0))
        queue(txn(*(op.Put(b"q/jobs/order-%d-%d" % (batch, n), b"") for n in range(1_000))))
        monkeypatch.setattr(queue_stats, "is_job", is_job := Mock(wraps=queues.is_job))
        assert count_jobs(queue.machine.items, b"q") == (2_000 * (batch + 1), 1_000 * (batch + 1), 0, 0)
        examined.append(is_job.call_count)
    assert examined == [queue_stats.EXAMINED_MAX + 1] * 3


LIMITS = pytest.mark.parametrize("limit", ["keys", "bytes", "disk"])


@LIMITS
def test_a_full_queue_keeps_its_order_backoff_and_attempts_but_stores_no_error(limit: str) -> None:
    queue = Queue(2)
    queue.limit(limit)
    queue.claim()
    assert queue.finish(FailJob, error=b"why", **BACKOFF).state == "delayed"
    assert (queue.claim(), queue.finish().state, queue.claim()) == (2, "completed", None)
    queue(op.Delete(key("taken", 1)))
    assert (queue.claim(), queue.claimed.attempt) == (1, 2)
    queue.finish(FailJob, error=b"why", attempts_max=2)
    assert queue.contents() == {key("attempts", 1): b"2", key("dead", 1): b"job", b"q/last": b"2"}


@LIMITS
@pytest.mark.parametrize("name", [b"q", b"q" * 90, b"q" * 4_060], ids=len)
def test_claims_stop_at_the_documented_bound(limit: str, name: bytes) -> None:
    queue = Queue(110, name)
    queue.limit(limit)
    keys, size = queue.machine.keys, queue.machine.bytes
    running = len(list(iter(queue.claim, None)))
    assert queue.claimed == NoSpaceForClaim()
    assert running == queue.machine.leases.count >= (64 if len(name) < 100 else 1)
    assert queue.machine.keys - keys <= ALLOWANCE_KEYS
    assert queue.machine.bytes - size <= 40 << 10
    queue(op.EndLease(1))
    assert queue.claim()


@pytest.mark.parametrize("ending", ["delayed", "dead", "killed"])
def test_failures_that_use_up_their_share_do_not_block_later_jobs(ending: str, monkeypatch) -> None:
    for name, keys in (("ALLOWANCE_KEYS", 12), ("RETRY_KEYS", 8), ("DEAD_LETTER_KEYS", 2)):
        monkeypatch.setattr(commands, name, keys)
    queue = Queue(30)
    queue.limit("keys")
    for id in range(1, 31):
        assert queue.claim() == id
        if ending == "killed" and id > 3:
            queue(op.EndLease(queue.lease))
        else:
            queue.finish(FailJob, attempts_max=int(ending == "dead"), **BACKOFF)
        for lease in [each for each in queue.machine.leases if each.ttl_ms <= 1_000]:
            queue(op.EndLease(lease.id))
        assert queue.machine.keys <= 31 + 12


@pytest.mark.parametrize(
    "freed", [op.Delete(key("attempts", 1)), op.DeleteRange(b"q/taken/", b"q/taken0", ALL_KEYS)]
)
@pytest.mark.parametrize("limit", ["keys", "bytes"])
@pytest.mark.parametrize("is_borrowed", [True, False])
def test_only_keys_that_are_not_borrowed_can_be_exchanged_for_data(
    limit: str, freed, is_borrowed: bool
) -> None:
    queue, exchange = Queue(2), txn(freed, op.Put(b"q/data", b"x"))
    if not is_borrowed:
        queue.claim()
    queue.limit(limit)
    queue.claim()
    queue.reload()
    assert (exchange.growth(Sizes(queue.machine)) > 0) == is_borrowed
    assert isinstance(queue(exchange), BeyondQuota) == is_borrowed
    assert not queue(txn(freed, freed)).failed
    assert_totals(queue.machine)


def test_moving_a_job_from_queue_to_queue_does_not_renew_the_allowance() -> None:
    queue = Queue(1, b"q/000")
    queue.limit("keys")
    for number in range(1, 200):
        if not queue.claim():
            break
        queue.name = b"q/%03d" % number
        assert not queue(
            txn(op.Delete(queue.claimed.job.key), op.Put(queue.name + b"/jobs/000000000001", b""))
        ).failed
    assert queue.claimed == NoSpaceForClaim()
    assert queue.machine.keys <= 2 + ALLOWANCE_KEYS
    queue(AddJob(b"other", b""))
    assert isinstance(queue(ClaimJob(b"other", HOUR_MS, lease=999, is_out_of_space=True)), JobClaimed)


def test_a_drained_queue_leaves_nothing_in_the_table_of_quotas() -> None:
    queue = Queue(3)
    queue.limit("disk")
    while queue.claim():
        queue.finish()
    assert (queue.machine.quotas.table.count, queue.machine.leases.count, queue.machine.keys) == (0, 0, 1)


NAMES = (b"q", b"q", b"q", b"q/jobs", b"q/jobs/1", b"q/taken", b"", b"\xff\n")
NUMBERS = (*(b"%012d" % id for id in range(1, 9)), b"", b"1", b"1\0", b"1\n", b"x", b"9" * 19, b"9" * 20)


def random_edit(rng: Random) -> op.Step:
    folder = rng.choice(NAMES) + rng.choice(
        (b"/jobs/", b"/taken/") * 3 + (b"/attempts/", b"/errors/", b"/dead/")
    )
    edited = rng.choice([folder + rng.choice(NUMBERS)] * 9 + [b"q/last", key("fence", 1) + b"/1"])
    value = rng.choice((b"", b"0", b"3", b"-1", b"\xff", b"9" * 19, b"9" * 5_000))
    leased = op.LeasedPut(edited, value, lease=rng.randint(0, 3), ttl_ms=HOUR_MS)
    others = op.Touch(edited, ttl_ms=rng.choice((0, HOUR_MS))), op.DeleteRange(edited, None, 2)
    return rng.choice((op.Put(edited, value), op.Delete(edited), leased) * 2 + others)


def random_step(rng: Random) -> op.Step:
    name = rng.choice(NAMES)
    return rng.choice((*[random_edit(rng)] * 3, Enqueue(name, b"job"), EnqueueDelayed(name, b"job")))


def ready_jobs(log: Log, name: bytes) -> list[bytes]:
    items = log.machine.scan(b"", None, ALL_KEYS)
    leased, folder = {item.key for item in items if item.lease}, name + b"/jobs/"
    numbers = [item.key.removeprefix(folder) for item in items if item.key.startswith(folder)]
    return [
        each
        for each in numbers
        if not queues._NESTED_KEY.search(each) and name + b"/taken/" + each not in leased
    ]


@pytest.mark.parametrize("seed", seeds(10))
def test_results_depend_on_neither_indexes_nor_restarts_whatever_the_keys_contain(
    seed: int, monkeypatch
) -> None:
    """One member searches between the commands, as for waiting workers. The other keeps restarting."""
    shrink_steps(monkeypatch)
    for name, keys in (("ALLOWANCE_KEYS", 8), ("RETRY_KEYS", 5), ("DEAD_LETTER_KEYS", 2)):
        monkeypatch.setattr(commands, name, keys)
    rng, busy, restarting = Random(seed), Log(20), Log(20)
    for log in (busy, restarting):
        log(op.BeginTerm(20, 1 << 40, 1 << 40, 0, cluster_level=PROTOCOL))
    claims = dict.fromkeys(range(1, 6), (b"q", 0))
    for step in range(400):
        name, lease = rng.choice(NAMES), rng.choice(list(claims))
        options = {"lease": lease, "is_out_of_space": rng.random() < 0.2}
        failure = (*claims[lease], rng.choice((b"", b"why")), rng.choice((0, 1, 2)))
        command = rng.choice(
            (
                *[AddJob(name, b"job"), ClaimJob(name, HOUR_MS, **options), random_edit(rng)] * 3,
                AddDelayedJob(name, b"job", delay_ms=HOUR_MS),
                CompleteJob(*claims[lease], **options),
                *[FailJob(*failure, rng.choice((0, 50)), HOUR_MS, **options)] * 2,
                ReleaseJob(*failure, **options),
                op.EndLease(lease),
                txn(
                    random_step(rng),
                    random_step(rng),
                    op.Delete(b"a", op.Condition(exists=rng.random() < 0.5)),
                ),
                op.SetPrefixQuota(
                    rng.choice((b"", b"q/", b"q/dead/")), rng.choice((None, None, PrefixQuota(keys=9)))
                ),
            )
        )
        was_empty = not ready_jobs(busy, name)
        result = busy(command)
        assert restarting(decode(encode(command))) == result
        assert was_empty or result != NoJobReady()
        if isinstance(result, JobClaimed):
            claims[lease] = name, result.token
        machine, after, wanted = busy.machine, rng.choice((b"", rng.choice(NUMBERS))), rng.randint(1, 4)
        expected = [number for number in ready_jobs(busy, name) if number > after or not after][:wanted]
        assert machine.ready_jobs.find(machine.items, name, wanted, after) == expected
        assert count_jobs(machine.items, name).waiting == len(ready_jobs(busy, name))
        if step % 25 == 0:
            offloaded = [item.key for item in machine.scan(b"q/", None, 9)]
            for log in (busy, restarting):
                log(TrimHistory(log.machine.revision))
                log(log.moves(*offloaded))
            assert_totals(machine)
            assert machine.state_hash == restarting.machine.state_hash
            busy.machine, restarting.machine = (
                machine.copy(),
                reloaded(restarting.machine, rng.choice(list(Layout))),
            )
