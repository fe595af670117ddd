"""A real cluster with a store and a mirror, and what its operator does with the manual."""

from __future__ import annotations

import io
import os
import random
import shlex
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.backup.buckets.bucket import RECORD, Bucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.client import SyncClient
from tests.cluster.manual import quoted
from tests.cluster.offloaded_values import command
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

LARGE_BYTES = (64 << 10) + 1
COLD_BYTES = 50_000
SMALL_QUOTA = ("--quota-bytes", "1MiB")  # for `Site.put_cold_values`


class Site(LocalCluster):
    """A cluster whose nodes can have different flags. It remembers what they have acknowledged."""

    def __init__(self, directory: Path, nodes: int, *flags: str, stores: str = "") -> None:
        arguments = ("--values-in-store", "--value-bytes-max", "64KiB", *flags)
        super().__init__(
            directory / "nodes", nodes=nodes, base_port=find_base_port(nodes), extra_args=arguments
        )
        self.root = directory
        self.stores = stores or f"{directory.as_uri()}/"
        self.flags = dict.fromkeys(self.names, self.flags_for(self.url("store"), self.url("mirror")))
        self.values: dict[str, bytes] = {}
        self.writes: list[tuple[int, str, bytes]] = []  # with their revisions

    def url(self, name: str) -> str:
        return name if "://" in name else f"{self.stores}{name}"

    def bucket(self, name: str) -> closing[Bucket]:
        return closing(open_bucket(self.url(name), os.environ))

    def lose(self, *names: str) -> None:
        """Takes these stores away at once, even while a node writes there."""
        for url in map(self.url, names):
            if not url.startswith("file:"):
                self._empty(url)
            elif (path := Path(urlsplit(url).path)).exists():
                path.rename(tempfile.mkdtemp(prefix="lost-", dir=self.root))

    def _empty(self, url: str) -> None:
        running = list(filter(self.alive, self.names))
        for name in running:
            self.pause(name)
        with self.bucket(url) as bucket:
            bucket.remove([RECORD])
            while names := bucket.names(""):
                bucket.remove(names)
        for name in running:
            self.resume(name)

    @staticmethod
    def flags_for(store: str, mirror: str, *others: str) -> tuple[str, ...]:
        return ("--snapshots", store, "--mirror", mirror, *others)

    def command(self, name: str) -> list[str]:
        return [*super().command(name), *self.flags[name]]

    def client(self) -> SyncClient:
        return SyncClient(self.api_urls(), timeout_s=60)

    def restart(self, flags: tuple[str, ...], *names: str) -> None:
        for name in names or self.names:
            self.stop(name)
            self.flags[name] = flags
            self.start(name)
            self.wait_ready([name])

    def put(self, key: str, size: int = LARGE_BYTES) -> int:
        value = random.Random(f"{key} {len(self.writes)}").randbytes(size)
        with self.client() as client:
            revision = client.put(key, io.BytesIO(value) if size >= LARGE_BYTES else value).revision
        self.values[key] = value
        self.writes.append((revision, key, value))
        return revision

    def put_cold_values(self) -> int:
        """Returns the revision of `cold/0` once that has left memory. The nodes need `SMALL_QUOTA`."""
        revisions = [self.put(f"cold/{number}", COLD_BYTES) for number in range(17)]
        wait_until(lambda: self.status("n1")["values"]["memory_bytes"] < 16 * COLD_BYTES, "no value moves")
        return revisions[0]

    def check(self, *keys: str) -> None:
        with self.client() as client:
            for key in keys:
                with client.open(key) as file:
                    assert file.read() == self.values[key], key

    def alarms(self) -> dict[str, str]:
        statuses = [wait_until(lambda name=name: self.status(name)) for name in self.names]
        return {alarm["name"]: alarm["detail"] for status in statuses for alarm in status["alarms"]}

    def alarm(self, name: str, advice: str = "") -> str:
        return wait_until(lambda: advice in (detail := self.alarms().get(name, "")) and detail, f"no {name}")

    def follow(self, name: str) -> str:
        """Runs the command at the end of the alarm, and returns its output."""
        return command(*shlex.split(self.alarm(name, ": raftkv backup ").rpartition(": raftkv ")[2])).output

    def raftkv(self, *arguments: object, code: int | None = 0) -> str:
        """With a `code` of None, the command may end in any way."""
        environment = {"RAFTKV_ENDPOINTS": ",".join(self.api_urls())}
        result = CliRunner().invoke(cli, list(map(str, arguments)), env=environment, catch_exceptions=False)
        assert code in (None, result.exit_code), result.output
        return result.output

    def quoted(self, line: str, names: dict[str, object] | None = None) -> str:
        """Returns a command of the manual with this site's stores, and with other `names` replaced."""
        stores = {
            **dict.fromkeys(("URL", "rados://raftkv/prod", "s3://my-bucket/raftkv/prod"), "store"),
            **dict.fromkeys(("rados://raftkv/prod-2", "s3://raftkv-2/prod"), "second"),
            "s3://raftkv-mirror/prod": "mirror",
        }
        return quoted(line, {each: self.url(name) for each, name in stores.items()} | (names or {}))

    def manual(
        self, line: str, *more: object, names: dict[str, object] | None = None, code: int | None = 0
    ) -> str:
        """Runs a command of the manual, with `more` arguments where the page leaves those to the reader."""
        return self.raftkv(*shlex.split(self.quoted(line, names))[1:], *more, code=code)

    def serve(self, line: str, names: dict[str, object] | None = None) -> None:
        """Restarts the nodes one by one, with the flags of a `raftkv serve …` of the manual."""
        self.restart(tuple(shlex.split(self.quoted(line, names).removeprefix("raftkv serve … "))))

    def wait_mirrored(self, mirror: str) -> str:
        """Returns the id of a snapshot that has everything so far."""
        with self.client() as client:
            snapshot = client.create_snapshot()["id"]
        wait_until(lambda: self.status(self.wait_leader())["mirror"]["lag_s"] is not None)
        wait_until(lambda: snapshot in command("snapshot", "list", "--from", mirror, code=None).output)
        return snapshot

    def is_well(self) -> None:
        """Waits until no alarm is left, and reads every value."""
        wait_until(lambda: not self.alarms(), "an alarm stays")
        self.check(*self.values)

    def successor(self, name: str, nodes: int = 1) -> Site:
        """Returns a site for a restore, which must have the values that are acknowledged by now."""
        (self.root / name).mkdir()
        site = Site(self.root / name, nodes, stores=self.stores)
        site.values = self.values.copy()
        return site

    @property
    def members(self) -> list[str]:
        return [f"{name}={self.raft_address(name)},{self.api_url(name)}" for name in self.names]

    def starts_well(self, *flags: str) -> None:
        """Starts a restored cluster, checks it, and stops it."""
        self.flags = dict.fromkeys(self.names, flags)
        with self:
            self.start_all()
            self.wait_ready()
            self.put("after the restore")
            self.is_well()


@contextmanager
def running(directory: Path, *flags: str, nodes: int = 1, stores: str = "") -> Iterator[Site]:
    with Site(directory, nodes, *flags, stores=stores) as site:
        site.start_all()
        site.wait_ready()
        wait_until(lambda: (site.status("n1") or {}).get("scrub"), "values are not in the store")
        site.put("first")
        yield site


@contextmanager
def under_writes(site: Site, size: int = LARGE_BYTES) -> Iterator[None]:
    """Writes and reads values of this size until the block ends. No request may fail. A few keys are
    overwritten again and again, and others are new."""
    stopped, failures, rng = threading.Event(), [], random.Random(0)
    keys = [f"load/{number}" for number in range(3)]

    def work() -> None:
        try:
            while not stopped.wait(0.3):
                if rng.random() < 0.5:
                    keys.append(f"load/{len(keys)}")
                    site.put(keys[-1], size)
                else:
                    site.put(rng.choice(keys[:3]), size)
                site.check(rng.choice([key for key in keys if key in site.values]))
        except Exception as error:  # noqa: BLE001  # The test's own thread raises it.
            failures.append(error)

    worker = threading.Thread(target=work)
    worker.start()
    try:
        yield
    finally:
        stopped.set()
        worker.join()
    for error in failures:
        raise error
