"""How a node reaches a store that its flags do not name, and stores that fail in part."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.backup.layout.damage import NO_END
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.shipping.backup import Backup
from raftkv.backup.shipping.position import Position
from raftkv.backup.shipping.snapshot_shipper import ArchivePolicy
from raftkv.backup.stores import Stores
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity
from tests.sim.bucket import MemoryBucket
from tests.unit.backup_samples import TERM, Source
from tests.unit.leader import run_now
from tests.unit.snapshot_samples import CLUSTER


def test_a_node_with_keys_opens_the_unencrypted_store_that_it_leaves_once_and_closes_it() -> None:
    old, own, events = MemoryBucket("file:///old"), MemoryBucket("file:///own"), []
    identity = BackupStore(old).identify(CLUSTER, None)
    old.close, own.close = lambda: events.append("close old"), lambda: events.append("close own")

    def open_bucket(url: str, *, encrypted: bool):
        events.append((url, encrypted))
        return EncryptedBucket(old, [bytes(32)]) if encrypted else UnencryptedBucket(old)

    stores = Stores(BackupStore(own), None, open_bucket)
    assert (stores.of(StoreIdentity("file:///unused", "")).url, events) == ("file:///unused", [])
    assert [stores.source(CLUSTER, identity).id() for _ in range(2)] == [identity.id] * 2
    with pytest.raises(StoreUnavailable):
        stores.source(CLUSTER, StoreIdentity(old.url, "0" * 32))
    stores.close()

    assert events == [(old.url, True), (old.url, False), "close own", "close old", "close old"]


def test_a_store_that_a_node_cannot_open_is_unavailable() -> None:
    with pytest.raises(StoreUnavailable, match="file:///old is neither this node's") as raised:
        Stores(BackupStore(MemoryBucket())).source(CLUSTER, StoreIdentity("file:///old", ""))

    assert raised.value.reason == "no_store"


@pytest.mark.parametrize("applied", [7, 8])
def test_without_a_log_a_snapshot_from_the_future_reveals_another_history(
    tmp_path: Path, applied: int
) -> None:
    source = Source(tmp_path)
    source.publish(8)
    now_s = 0
    backup = Backup(
        source.store,
        CLUSTER,
        source.local,
        node="n1",
        policy=ArchivePolicy(),
        interval_s=0,
        lease_s=1,
        run=run_now,
        clock=lambda: now_s,
    )
    recorded = source.store.identify(CLUSTER, None)
    assert (backup.log_shipper.is_confirmed, backup.archived(), backup.log_status()) == (False, NO_END, None)

    journal = [(b"", applied, TERM)]
    for _ in range(2):
        now_s += 1
        backup.advance(Position(TERM, journal, applied, 0), None, recorded)

    has_diverged = applied < 8
    assert (backup.log_shipper.is_confirmed, backup.status().state == "failing") == (
        not has_diverged,
        has_diverged,
    )
    assert (
        "has entries up to 8, and this cluster's log ends at 7" in str(backup.log_shipper.divergence)
    ) == has_diverged
    backup.advance(Position(None, journal, applied, 0), None, recorded)
    assert backup.log_shipper.divergence is None


def test_a_store_with_the_same_url_is_found_on_another_route_and_named_by_its_id() -> None:
    own, other = MemoryBucket("rados://pool"), MemoryBucket("rados://pool")
    identity = BackupStore(other).identify(CLUSTER, None)
    routes = {"rados://pool?conf=empty": MemoryBucket("rados://pool"), "rados://pool?conf=other": other}
    stores = Stores(BackupStore(own), None, lambda url, encrypted: routes[url], lambda _: list(routes))
    assert (stores.read_own_id(CLUSTER, identity), stores.describe(identity)) == ("", identity.url)

    found = stores.source(CLUSTER, identity)

    assert (found.id(), stores.of(identity), stores.is_own(identity)) == (identity.id, found, False)
    assert identity.id in stores.describe(identity)
    assert own.objects == routes["rados://pool?conf=empty"].objects == {}


def test_a_store_that_was_found_stays_the_nodes_own_while_it_is_not_mounted() -> None:
    own = BackupStore(MemoryBucket())
    stores, identity = Stores(own), own.identify(CLUSTER, None)
    assert not stores.is_own(identity)
    stores.read_own_id(CLUSTER, identity)
    assert (stores.own_id, stores.is_own(identity)) == (identity.id, True)

    own.bucket.objects.clear()
    stores.read_own_id(CLUSTER, identity)
    assert (stores.own_id, stores.is_own(identity)) == ("", True)

    stores.read_own_id(CLUSTER, StoreIdentity("file:///next", "1" * 32))
    assert not stores.is_own(identity)
