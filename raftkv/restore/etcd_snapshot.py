"""Reads a file of `etcdctl snapshot save` as the state of a new cluster."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from pathlib import Path

from raftkv.api.wire.parsing import quoted
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.model import ETCD_CLUSTER, Membership
from raftkv.raft.protocol import PROTOCOL
from raftkv.restore.locations import local_path
from raftkv.restore.survivors import count_survivors
from raftkv.system.etcd_directory import etcd_database
from raftkv.system.phrases import counted


def snapshot_path(source: str) -> Path | None:
    """Returns the file that `--from` names, or None if it names a backup store. The data directory of an
    etcd member stands for its database."""
    if (path := local_path(source)) is None:
        return None
    # A missing path is reported as a missing file, and a missing URL as a missing store.
    is_file = path.is_file() if "://" in source else not path.is_dir()
    return path if is_file else etcd_database(path)


def read_snapshot(path: Path, target: Target, report: Callable[[str], None]) -> Recovered:
    """Raises BadRequest, SnapshotMissing or SnapshotDamaged."""
    from raftkv.api.etcd.snapshot import file as snapshot_file

    if target != Target():
        raise BadRequest(f"{path} holds one state, so --id, --cluster and --to-… don't apply to it")
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            loaded = snapshot_file.load(data)
    except FileNotFoundError:
        raise BadRequest(
            f"there is no snapshot file {path}, and no such directory. Any other backup store must be "
            "file:///ABSOLUTE/PATH, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE"
        ) from None
    except OSError as error:
        raise SnapshotMissing(f"{path} can't be read: {error.strerror}") from error
    except ValueError as error:
        raise SnapshotDamaged(f"{path} is not a usable etcd snapshot: {error}") from error
    if not loaded.verified:
        report(
            f"WARNING: {path} has no hash at its end, so damaged values would go unnoticed. If it is from "
            "the data directory of an etcd that crashed or still runs, it may lack the last writes"
        )
    machine = loaded.machine
    if machine.tokens.enabled:
        report(f"authentication is enabled, with {counted(len(machine.tokens.users), 'user')}")
    _warn_of_unwritable_items(machine, report)
    keys, leases = count_survivors(machine, report)
    content = f"{counted(keys, 'key')}, {counted(leases, 'lease')}"
    report(f"etcd snapshot: revision {machine.revision}, {content}")
    # A restored cluster skips ahead to a higher revision. If an early raftkv release may have restored this
    # data before, the new revisions need 16 digits. The source's protocol level tells whether that is
    # possible. A snapshot that etcd wrote has none, so it gets the current level, which allows shorter
    # revisions.
    level = PROTOCOL if loaded.level is None else loaded.level
    return Recovered(
        machine,
        term=1,
        cluster=ETCD_CLUSTER,
        snapshot=None,
        entries=0,
        ranges=0,
        time_ms=0,
        target=target,
        source=Membership(ETCD_CLUSTER, (), (), level=level),
    )


def _warn_of_unwritable_items(machine: Machine, report: Callable[[str], None]) -> None:
    """etcd limits only the size of a whole request, so it may hold items that a node would not accept."""
    key_bytes_max, value_bytes_max = Limits().key_bytes_max, Limits().etcd_value_bytes_max
    keys, records, _ = machine.items.read(b"", None, machine.keys)
    if long_keys := [key for key in keys if len(key) > key_bytes_max]:
        report(
            f"WARNING: keys longer than {key_bytes_max} bytes can be read and deleted, but not written "
            f"again. There are {len(long_keys)}, such as {quoted(long_keys[0])}"
        )
    sizes = zip(map(record.value_length, records), keys, strict=True)
    size, key = max(sizes, default=(0, b""))
    if size > value_bytes_max:
        report(
            f"WARNING: values larger than {value_bytes_max} bytes can be written again only with a higher "
            f"--value-bytes-max. The largest has {size} bytes, and the key {quoted(key)}"
        )
