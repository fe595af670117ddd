"""Timeouts grow with a transfer, and one that concerns a single object is told from an outage."""

from __future__ import annotations

from contextlib import suppress

import pytest

from raftkv.backup.buckets.bucket import KnownCatalogues
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.backup.buckets.timeouts import (
    BLOCKED,
    BLOCKED_READ_S,
    BLOCKED_REMOVAL_S,
    FACTORS,
    MEASURED_BYTES_MIN,
    AdaptiveTimeout,
    BlockedRegisters,
    ObjectErrors,
    ObjectUnreadable,
    long_listing,
)
from raftkv.backup.shipping.worker import Worker
from raftkv.errors import SnapshotMissing, StoreUnavailable
from tests.sim.program.store import Store

MIB = 1 << 20


class Link:
    """Sends through a `AdaptiveTimeout`, whose small requests time out after 15 s."""

    def __init__(self, bytes_per_s: float) -> None:
        self.bytes_per_s, self.now = bytes_per_s, 1000.0
        self.pace = AdaptiveTimeout(15, lambda: self.now)

    def send(self, size: int, reason: str = "timed_out") -> tuple[int, bool]:
        """Returns the factor of the timeout, and whether the transfer ended in time."""
        with suppress(StoreUnavailable), self.pace.transfer(size) as factor:
            self.now += min(size / self.bytes_per_s, 15 * factor)
            if size / self.bytes_per_s > 15 * factor:
                raise StoreUnavailable("too slow", reason=reason)
            return factor, True
        return factor, False


@pytest.mark.parametrize("size", [100, MEASURED_BYTES_MIN, MIB, 8 * MIB])
def test_no_transfer_times_out_at_one_megabit_even_if_four_share_it(size: int) -> None:
    link = Link(125_000 / 4)
    assert [link.send(size)[1] for _ in range(3)] == [True] * 3


def test_a_fast_link_gets_the_short_timeout_once_it_is_measured() -> None:
    link = Link(100 * MIB)
    assert [link.send(size)[0] for size in (100, 8 * MIB, 8 * MIB)] == [1, 27, 1]


def test_a_link_that_turns_thin_gets_more_time_after_each_timeout_and_keeps_it() -> None:
    link = Link(100 * MIB)
    link.send(MIB)
    link.bytes_per_s = 125_000

    assert [link.send(8 * MIB) for _ in range(4)] == [(1, False), (3, False), (9, True), (27, True)]


def test_small_requests_and_other_errors_say_nothing_about_the_rate() -> None:
    link = Link(100 * MIB)
    link.send(MIB)
    link.bytes_per_s = 1
    assert [link.send(MEASURED_BYTES_MIN - 1), link.send(MIB, "full"), link.send(MIB)] == [(1, False)] * 3


def test_the_timeout_has_a_limit() -> None:
    link = Link(1)
    assert [link.send(MIB)[0] for _ in range(6)][-2:] == [FACTORS[-1]] * 2


@pytest.mark.parametrize(("size", "stalls"), [(0, True), (8 * MIB, False)])
def test_a_job_that_sends_much_counts_as_stalled_later(size: int, stalls: bool) -> None:
    now = [0.0]
    worker = Worker(lambda job, done: None, lambda: now[0], stall_timeout_s=30)
    worker.start(lambda: None, print, print, size)

    now[0] = 90
    assert bool(worker.describe_stall("url")) == stalls
    now[0] = 100
    assert worker.describe_stall("url")


class Site:
    def __init__(self) -> None:
        self.store, self.now = Store("memory://store"), 0.0
        self.store.intact.objects |= {"store": b"{}", "a": b"aaa", "b": b"bbb", "c": b"ccc"}
        self.store.reads = []
        self.guarded = ObjectErrors(self.store, lambda: self.now)

    def requests(self) -> list[tuple[str, int]]:
        made, self.store.reads = self.store.reads, []
        return [each for each in made if each[0] != "store"]

    def is_blocked(self, name: str) -> bool:
        try:
            self.guarded.read(name)
        except ObjectUnreadable as error:
            return error.reason == BLOCKED and name in str(error)
        return False


@pytest.fixture
def site() -> Site:
    return Site()


def test_an_object_blocks_if_even_one_byte_of_it_times_out_while_the_store_answers(site: Site) -> None:
    site.store.blocked.add("a")

    assert site.is_blocked("a")
    assert (site.requests(), site.guarded.read("b"), site.guarded.overdue) == (
        [("a", 3), ("a", 1)],
        b"bbb",
        "",
    )


def test_a_blocked_object_is_left_alone_for_a_while_and_then_asked_for_one_byte(site: Site) -> None:
    site.store.blocked.add("a")
    site.is_blocked("a")
    site.requests()

    site.now += BLOCKED_READ_S - 1
    assert (site.is_blocked("a"), site.requests()) == (True, [])
    site.now += 1
    assert (site.is_blocked("a"), site.requests()) == (True, [("a", 1)])
    site.store.heal()
    site.now += BLOCKED_READ_S
    assert [site.guarded.read("a") for _ in range(2)] == [b"aaa"] * 2
    assert site.requests() == [("a", 1), ("a", 3), ("a", 3)]


@pytest.mark.parametrize("exists", [True, False])
def test_one_timeout_is_only_a_delay(site: Site, monkeypatch, exists: bool) -> None:
    overdue, read = [], site.store.read

    def time_out_once(*arguments: object) -> bytes:
        overdue.append(site.guarded.overdue)
        if len(overdue) == 1:
            raise StoreUnavailable("no response", reason="timed_out")
        return read(*arguments)

    monkeypatch.setattr(site.store, "read", time_out_once)
    if exists:
        assert site.guarded.read("a") == b"aaa"
    else:
        with pytest.raises(SnapshotMissing):
            site.guarded.read("absent")
    assert overdue == ["", "a" if exists else "absent", ""]


@pytest.mark.parametrize("outage", ["from the start", "after the first timeout", "not mounted"])
def test_an_outage_is_not_blamed_on_the_object(site: Site, monkeypatch, outage: str) -> None:
    def load_once(name: str):
        site.store.reachable = False
        monkeypatch.undo()
        return site.store.intact.load(name)

    site.store.blocked.add("a")
    site.store.reachable = outage != "from the start"
    if outage == "not mounted":
        del site.store.intact.objects["store"]
    elif outage == "after the first timeout":
        monkeypatch.setattr(site.store, "load", load_once)

    for request in (lambda: site.guarded.read("a"), lambda: site.guarded.remove(["a"])):
        with pytest.raises(StoreUnavailable):
            request()
    site.store.heal()
    assert site.guarded.read("a") == b"aaa"


@pytest.mark.parametrize(
    ("reasons", "raised"),
    [
        (["io"], None),
        (["io", "refused"], ObjectUnreadable),
        (["io", "no_pool"], StoreUnavailable),
        (["no_pool"], StoreUnavailable),
        (["timed_out", "no_pool"], StoreUnavailable),
    ],
)
@pytest.mark.parametrize("is_mounted", [True, False])
def test_only_a_repeated_error_that_can_concern_one_object_does(
    site: Site, monkeypatch, reasons, raised, is_mounted
) -> None:
    left = list(reasons)

    def fail(*_: object) -> bytes:
        if left:
            raise StoreUnavailable("it failed", reason=left.pop(0))
        return b"data"

    monkeypatch.setattr(site.store, "read", fail)
    if not is_mounted:
        del site.store.intact.objects["store"]
    if raised or not is_mounted:
        with pytest.raises(raised if is_mounted else StoreUnavailable):
            site.guarded.read("a")
    else:
        assert site.guarded.read("a") == b"data"


def test_one_byte_tells_whether_an_object_is_there(site: Site) -> None:
    site.store.blocked.add("b")
    site.store.intact.objects["c"] = b""
    assert [site.guarded.has(name) for name in ("a", "b", "c", "d")] == [True, False, False, False]
    assert site.requests()[0] == ("a", 1)


def test_an_object_that_blocks_keeps_no_other_from_being_removed(site: Site) -> None:
    site.store.blocked.add("a")
    for names, left in ((["a", "b"], {"a", "c"}), (["a", "c"], {"a"})):
        site.now += BLOCKED_READ_S
        with pytest.raises(ObjectUnreadable):
            site.guarded.remove(iter(names))
        assert site.store.intact.objects.keys() - {"store"} == left
    assert site.requests() == [("a", 1)]

    site.store.heal()
    site.now += BLOCKED_REMOVAL_S
    site.guarded.remove(["a"])
    assert site.store.intact.names("") == ["store"]


def test_a_rewrite_ends_a_block_or_is_blocked_too(site: Site) -> None:
    site.store.blocked |= {"a", "b"}
    site.is_blocked("a")
    with pytest.raises(ObjectUnreadable):
        site.guarded.rewrite("a", b"new")
    with pytest.raises(StoreUnavailable):  # Nothing is known about this one.
        site.guarded.rewrite("b", b"new")

    def full(_: str) -> None:
        raise StoreUnavailable("it is full", reason="full")

    site.store.heal()
    site.store.before_write = full
    with pytest.raises(StoreUnavailable, match="full"):
        site.guarded.rewrite("a", b"new")
    overdue = []
    site.store.before_write = lambda _: overdue.append(site.guarded.overdue)
    for _ in range(2):
        site.guarded.rewrite("a", b"new")
        overdue.append(site.guarded.overdue)
    assert (site.guarded.read("a"), overdue) == (b"new", ["a", "", "", ""])


def test_wrapping_twice_keeps_what_is_known(site: Site) -> None:
    assert ObjectErrors.of(site.guarded) is site.guarded
    assert isinstance(ObjectErrors.of(site.store), ObjectErrors)


def test_a_restore_reads_a_blocked_register_as_a_damaged_one(site: Site) -> None:
    site.store.blocked.add("a")
    assert [BlockedRegisters(site.store).load(name).data for name in "ab"] == [b"", b"bbb"]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_catalogue_is_fetched_again_only_if_it_has_changed(site: Site, is_encrypted: bool) -> None:
    def opened():
        bucket = KnownCatalogues(site.store)
        return EncryptedBucket(bucket, [bytes(32)]) if is_encrypted else bucket

    reader, writer, version = opened(), opened(), None
    for data in (bytes(5000) + b"1", bytes(5000) + b"2", bytes(5000) + b"2 and more", b"short"):
        version = writer.swap("c.catalogue", data, version)
        assert reader.load("c.catalogue") == writer.load("c.catalogue")
        site.requests()
        assert (reader.load("c.catalogue").data, [size <= 32 for _, size in site.requests()]) == (
            data,
            [True],
        )
    writer.remove(["c.catalogue"])
    assert reader.load("c.catalogue") is None


def test_a_rotten_catalogue_is_seen_after_a_failed_swap_and_other_registers_at_once(site: Site) -> None:
    bucket, objects = KnownCatalogues(site.store), site.store.intact.objects
    objects["c.catalogue"] = objects["c.log"] = bytes(100)
    known, _ = bucket.load("c.catalogue"), bucket.load("c.log")
    objects["c.catalogue"] = objects["c.log"] = rotten = b"x" + bytes(99)

    assert bucket.load("c.log").data == rotten
    assert bucket.swap("c.catalogue", b"new", known.version) is None
    assert bucket.load("c.catalogue").data == rotten


def test_backups_that_wait_for_a_listing_do_not_blame_the_store() -> None:
    now, stalls = [0.0], []
    worker = Worker(lambda job, done: done(job()), lambda: now[0], stall_timeout_s=60)

    def list_slowly() -> list[str | None]:
        with long_listing():
            now[0] += 61
            during = worker.describe_stall("url")
        return [during, worker.describe_stall("url")]

    worker.start(list_slowly, stalls.extend, pytest.fail)
    assert "waited 61 s for a listing" in stalls[0]
    assert stalls[1] is None
