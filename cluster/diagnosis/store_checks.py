"""Checks a backup store by doing what a leader does there. The checks leave nothing behind.

The probe tries each operation of the storage backend (`Bucket`) on a few objects, and on one register. Their
names are random, so the store may be in use meanwhile.
"""

from __future__ import annotations

import random
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

from cluster.diagnosis.check import Check
from raftkv.backup.buckets.bucket import Bucket, is_full
from raftkv.backup.layout.store import BackupStore
from raftkv.errors import RaftkvError, StoreUnavailable, without_credentials
from raftkv.system.phrases import counted

SETUP_STEP, SPACE_STEP, CONTENT_STEP = "store: setup", "store: space", "store: content"
PROBE_OBJECTS = 4
PROBE_BYTES = 4 << 20  # The size of each object.


def check_store(open_bucket: Callable[[], Bucket]) -> Iterator[Check]:
    """Each step needs the one before, so the first failure ends the checks."""
    try:
        bucket = open_bucket()
    except RaftkvError as error:
        yield Check(SETUP_STEP, "fail", str(error))
        return
    yield Check(SETUP_STEP, "ok", without_credentials(bucket.url))
    with closing(bucket):
        reach = _attempt("store: reach", partial(_connect, bucket))
        yield reach
        if reach.state == "ok":
            yield from _probe(bucket)


def _probe(bucket: Bucket) -> Iterator[Check]:
    name = f"raftkv.doctor.{secrets.token_hex(4)}"
    steps = {"store: write": _write, "store: read": _read, "store: delete": _delete}
    try:
        for title, step in steps.items():
            check = _attempt(title, partial(step, bucket, name))
            yield check
            if check.state == "fail":
                return
        yield _content(bucket)
    finally:
        with suppress(RaftkvError):  # A step that failed may have left objects behind.
            _delete(bucket, name)


def _attempt(title: str, step: Callable[[], str]) -> Check:
    try:
        return Check(title, "ok", step())
    except RaftkvError as error:
        return Check(SPACE_STEP if is_full(error) else title, "fail", str(error))


def check_bucket_settings(url: str) -> Iterator[Check]:
    """Checks what S3 does to the objects later, which no probe can see."""
    from raftkv.backup.buckets.s3 import S3Bucket

    name = "store: lifecycle"
    with closing(S3Bucket.at(url)) as bucket:
        try:
            harmful, keeps_old_versions = bucket.check_settings()
        except StoreUnavailable as error:
            cause = "that needs s3:GetLifecycleConfiguration and s3:GetBucketVersioning"
            advice = "Check by hand that no rule deletes or archives objects, and that old versions expire"
            detail = cause if error.reason == "refused" else error
            yield Check(name, "warn", f"the bucket's settings can't be read: {detail}. {advice}")
            return
    if harmful:
        advice = (
            "Backups and offloaded values depend on old objects, so remove the rule or limit it to other "
            "prefixes"
        )
        yield Check(name, "fail", f"{'; '.join(harmful)}. {advice}")
    elif keeps_old_versions:
        advice = "disable it, or add a lifecycle rule that expires noncurrent versions after a day"
        yield Check(name, "warn", f"versioning keeps everything that raftkv rewrites or deletes: {advice}")
    else:
        yield Check(name, "ok", "no rule deletes or archives the objects, and no old versions pile up")


def _connect(bucket: Bucket) -> str:
    started_at = time.monotonic()
    bucket.load("store")
    url = urlsplit(bucket.url)
    if url.scheme == "file" and not Path(unquote(url.path)).is_dir():
        raise StoreUnavailable(
            f"{bucket.url}: there is no such directory: is its file system mounted? Create it for a new "
            "store",
            reason="io",
        )
    return (
        f"responds in {(time.monotonic() - started_at) * 1000:.0f} ms: configuration, key and pool are right"
    )


def _write(bucket: Bucket, name: str) -> str:
    bucket.prepare()
    _update_register(bucket, _register_of(name))
    # The write below overwrites it, as the repair of a damaged object would.
    _create_once(bucket, _objects_of(name)[0])
    data = _content_of(name)
    started_at = time.monotonic()
    bucket.write((each, data) for each in _objects_of(name))
    return f"{PROBE_OBJECTS * PROBE_BYTES / (time.monotonic() - started_at) / 1e6:.0f} MB/s"


def _update_register(bucket: Bucket, name: str) -> None:
    """Tests compare-and-swap. Every backup needs it, so a store without conditional writes is unusable."""
    bucket.swap(name, b"first", None)
    first = bucket.load(name)
    if first is None or bucket.swap(name, b"second", first.version) is None:
        raise StoreUnavailable(f"{bucket.url} rejected a valid conditional write", reason="no_conditions")
    if any(bucket.swap(name, b"third", outdated) for outdated in (None, first.version)):
        raise StoreUnavailable(f"{bucket.url} accepted an outdated conditional write", reason="no_conditions")


def _create_once(bucket: Bucket, name: str) -> None:
    bucket.create(name, b"first")
    with suppress(FileExistsError):
        bucket.create(name, b"second")
        raise StoreUnavailable(f"{bucket.url} created the same object twice", reason="no_conditions")


def _read(bucket: Bucket, name: str) -> str:
    names, data = _objects_of(name), _content_of(name)
    started_at = time.monotonic()
    is_same = all(bucket.read(each) == data for each in names)
    seconds = time.monotonic() - started_at
    if not is_same or bucket.read(names[0], offset=100, size=10) != data[100:110]:
        raise StoreUnavailable(f"{bucket.url} returned other bytes than were written", reason="io")
    if not set(names) <= set(bucket.names(name)):
        raise StoreUnavailable(f"{bucket.url} does not list the objects that were written", reason="io")
    return f"{PROBE_OBJECTS * PROBE_BYTES / seconds / 1e6:.0f} MB/s"


def _delete(bucket: Bucket, name: str) -> str:
    bucket.remove([_register_of(name), *_objects_of(name)])
    if bucket.load(_register_of(name)) is not None:
        raise StoreUnavailable(f"{bucket.url} still has an object that was deleted", reason="io")
    return "the probe's objects are gone"


def _content_of(name: str) -> bytes:
    return random.Random(name).randbytes(PROBE_BYTES)


def _register_of(name: str) -> str:
    return f"{name}.0"


def _objects_of(name: str) -> list[str]:
    return [f"{name}.{number}" for number in range(1, PROBE_OBJECTS + 1)]


def _content(bucket: Bucket) -> Check:
    check_name, store = CONTENT_STEP, BackupStore(bucket)
    try:
        catalogues = [store.catalogue(cluster_id) for cluster_id in store.clusters()]
    except RaftkvError as error:
        return Check(check_name, "fail", str(error))
    if not catalogues:
        hint = (
            "If this cluster has uploaded snapshots, this is the wrong location, or its file system isn't "
            "mounted"
        )
        return Check(check_name, "warn", f"no snapshot yet. {hint}")
    snapshots = [upload for catalogue in catalogues for upload in catalogue.snapshots]
    if not snapshots:
        return Check(check_name, "ok", "no snapshot yet")
    age_s = time.time() - max(snapshot.time_ms for snapshot in snapshots) / 1000
    return Check(check_name, "ok", f"{counted(len(snapshots), 'snapshot')}, the newest {age_s:.0f} s old")
