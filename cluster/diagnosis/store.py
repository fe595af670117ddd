"""Checks a backup store by doing what a leader does there. The checks leave nothing behind."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from cluster.diagnosis.checks import Check
from raftkv.backup.bucket import Bucket
from raftkv.backup.store import BackupStore
from raftkv.errors import RaftkvError, StoreUnavailable

PROBE_BYTES = 4 << 20


def check_store(open_bucket: Callable[[], Bucket]) -> Iterator[Check]:
    """Each step needs the one before, so the first failure ends the checks."""
    try:
        bucket = open_bucket()
    except RaftkvError as error:
        yield Check("store: setup", "fail", str(error))
        return
    yield Check("store: setup", "ok", bucket.url)
    name = f"raftkv.doctor.{secrets.token_hex(4)}"
    steps: list[tuple[str, Callable[[], str]]] = [
        ("store: reach", lambda: _reach(bucket)),
        ("store: write", lambda: _write(bucket, name)),
        ("store: read", lambda: _read(bucket, name)),
        ("store: delete", lambda: _delete(bucket, name)),
    ]
    what = ""
    try:
        for what, step in steps:
            try:
                yield Check(what, "ok", step())
            except RaftkvError as error:
                yield Check(what, "fail", str(error))
                return
        yield _content(bucket)
    finally:
        if what != steps[0][0]:
            with suppress(RaftkvError):
                _delete(bucket, name)
        bucket.close()


def _reach(bucket: Bucket) -> str:
    began = time.monotonic()
    bucket.load("store")
    place = urlsplit(bucket.url)
    if place.scheme == "file" and not Path(unquote(place.path)).is_dir():
        raise StoreUnavailable(
            f"{bucket.url}: there is no such directory: is its file system mounted? Create it for a new "
            "store",
            reason="io",
        )
    return f"responds in {(time.monotonic() - began) * 1000:.0f} ms: configuration, key and pool are right"


def _write(bucket: Bucket, name: str) -> str:
    bucket.prepare()
    _update_register(bucket, f"{name}.0")
    data = secrets.token_bytes(PROBE_BYTES)
    began = time.monotonic()
    bucket.write((f"{name}.{number}", data) for number in range(1, 5))
    return f"{4 * PROBE_BYTES / (time.monotonic() - began) / 1e6:.0f} MB/s"


def _update_register(bucket: Bucket, name: str) -> None:
    """Every backup updates registers, so a store that only accepts plain objects is of no use."""
    bucket.swap(name, b"first", None)
    first = bucket.load(name)
    if first is None or bucket.swap(name, b"second", first.version) is None:
        raise StoreUnavailable(f"{bucket.url} rejected a valid conditional write", reason="no_conditions")


def _read(bucket: Bucket, name: str) -> str:
    began = time.monotonic()
    size = sum(len(bucket.read(f"{name}.{number}")) for number in range(1, 5))
    return f"{size / (time.monotonic() - began) / 1e6:.0f} MB/s"


def _delete(bucket: Bucket, name: str) -> str:
    bucket.remove(f"{name}.{number}" for number in range(5))
    return "the probe's objects are gone"


def _content(bucket: Bucket) -> Check:
    what, store = "store: content", BackupStore(bucket)
    try:
        catalogues = [store.catalogue(each) for each in store.clusters()]
    except RaftkvError as error:
        return Check(what, "fail", str(error))
    if not catalogues:
        doubt = "If this cluster has sent some, this is the wrong location, or its file system isn't mounted"
        return Check(what, "warn", f"no snapshot yet. {doubt}")
    snapshots = [upload for each in catalogues for upload in each.snapshots]
    if not snapshots:
        return Check(what, "ok", "no snapshot yet")
    age_s = time.time() - max(each.time_ms for each in snapshots) / 1000
    return Check(what, "ok", f"{len(snapshots)} snapshots, the newest {age_s:.0f} s old")
