"""Runs the tools for backups on random stores that lose objects, and checks that they agree.

    python -m tests.campaigns.backup_checks --seeds 1000

1. Whatever one tool finds, the status knows.
2. Every moment that a command prints is accepted by the others, and gives the data of that moment.
3. A prune by hand never deletes the last sound backup.

No leader runs, as after the loss of a cluster, so nothing is repaired. The oracle restores a state, reads
each of its values, and compares them with a dict.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import re
import tempfile
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path
from unittest import mock

from click.testing import CliRunner, Result

from cluster.backups.comparison import items_of
from cluster.cli import cli
from cluster.commands.backups.store_options import parse_restore_point
from raftkv.backup.expiry.pruning import prune, release_values
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.ranges import Clock
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.repair import check
from raftkv.backup.tiered.copying import read_pieces
from raftkv.backup.tiered.objects import Objects
from raftkv.errors import RaftkvError
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm, Delete, Put
from raftkv.kv.operations.values import (
    Move,
    MoveValues,
    PutReference,
    ReserveObject,
    SetValueMode,
    TrimHistory,
)
from raftkv.model import Reference
from raftkv.node import drill as node_drill
from raftkv.node import snapshots as node_snapshots
from raftkv.restore import restore
from raftkv.restore.values import Destination
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.sim.bucket import MemoryBucket
from tests.unit.backup_samples import TERM, TIME_MS
from tests.unit.snapshot_samples import CLUSTER, MEMBERSHIP, publish

URL = "memory://store"
KEYS = (b"a", b"b", b"c")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")


class Past:
    """Writes a random history into a store, as a leader would."""

    def __init__(self, rng: random.Random, directory: Path) -> None:
        self.rng, self.bucket, self.now_ms = rng, MemoryBucket(URL), 1000
        self.store = BackupStore(self.bucket, lambda: (TIME_MS + self.now_ms) / 1000)
        self.store.identify(CLUSTER, None)
        self.snapshots, self.log = PublishedSnapshots(self.store, CLUSTER), StoredLog(self.store, CLUSTER)
        self.objects, self.local = Objects(self.bucket, CLUSTER), DirectoryStore.open(directory)
        self.local._clock = self.store._clock
        self.machine, self.entries, self.manifests = Machine(), {}, {}
        self.machine.advance(1)
        self.data_at: dict[int, dict[bytes, bytes]] = {1: {}}
        self.users_of = defaultdict(list)  # by object, the states whose keys refer to it
        self.newest = self.log.begin(None, 1, 0) if rng.random() < 0.9 else None
        self.apply(BeginTerm(1000, 1 << 20, 1 << 40, 0))
        self.apply(SetValueMode("on"))
        steps = {self.write: 8, self.pack: 3, self.ship: 6, self.snapshot: 4, self.gap: 1, self.expire: 1}
        for step in (self.write, *rng.choices(list(steps), list(steps.values()), k=rng.randint(3, 25))):
            self.now_ms += rng.choice((0, 1, 700))
            step()
        rng.choice((self.ship, self.snapshot) if self.newest else (self.snapshot,))()

    def apply(self, command, changes: dict | None = None):
        index = self.machine.applied_index + 1
        self.entries[index] = (TERM, b"\0" + encode_entry(self.now_ms, [encode(command)]))
        result = self.machine.apply(index, self.now_ms, command).result
        self.machine.advance(index)
        data = self.data_at[index - 1] | (changes or {})
        self.data_at[index] = {key: value for key, value in data.items() if value}
        for item in filter(None, map(self.machine.get, KEYS)):
            if item.reference is not None:
                self.users_of[item.reference.object].append(index)
        return result

    def upload(self, value: bytes) -> Reference:
        number = self.apply(ReserveObject(len(value), 60_000)).object
        self.objects.write(number, value)
        return Reference(number, 0, len(value), hashlib.sha256(value).digest())

    def write(self) -> None:
        key, value = self.rng.choice(KEYS), self.rng.randbytes(100)
        match self.rng.randrange(4):
            case 0:
                self.apply(Delete(key), {key: None})
            case 1:
                self.apply(Put(key, value), {key: value})
            case _:
                self.apply(PutReference.of_put(Put(key, b""), self.upload(value)), {key: value})

    def pack(self) -> None:
        """Moves a value to another object, which creates no revision."""
        if (item := self.machine.get(self.rng.choice(KEYS))) is not None:
            self.apply(TrimHistory(self.machine.revision))
            to = self.upload(self.data_at[self.machine.applied_index][item.key])
            move = Move(item.key, item.mod_revision, 0, to.length, to.digest)
            self.apply(MoveValues(to.object, to.length, (move,)))

    def ship(self) -> None:
        if self.newest is not None:
            first = self.newest.last + 1
            entries = [self.entries[index] for index in range(first, self.machine.applied_index + 1)]
            addition = Addition(
                entries,
                clocks=(Clock(first, TIME_MS, TIME_MS),) if entries else (),
                revision=self.machine.revision,
                as_of_ms=TIME_MS + self.now_ms,
                snapshot=self.snapshots.catalogue().newest_intact,
            )
            self.newest = self.log.add(self.newest, addition)
            self.log.enter_sections()

    def snapshot(self) -> None:
        if all(each.index != self.machine.applied_index for each in self.manifests.values()):
            manifest = publish(self.local, self.machine, TERM, page_records=1000)
            self.manifests[manifest.id] = manifest
            self.snapshots.publish(self.local, manifest.id, term=TERM, publisher="n1")
            if self.rng.random() < 0.2:
                self.snapshots.pin(manifest.id, "by hand")

    def gap(self) -> None:
        if self.newest is not None:
            self.write()
            self.newest = self.log.begin(self.newest, self.machine.applied_index, TERM, self.now_ms)
            for step in self.rng.sample((self.write, self.ship, self.snapshot), 3):
                self.now_ms += self.rng.choice((0, 300))
                step()

    def expire(self) -> None:
        pruned = prune(self.snapshots, Newest(self.rng.randint(1, 2)))
        restorable = release_values(self.snapshots, pruned.log_index)
        for number, users in self.users_of.items():
            if not restorable.needs(users[0], users[-1] + 1):
                self.objects.remove(number, 1)

    def lose_an_object(self) -> None:
        kind = self.rng.choice((r"^values", r"^values", r"\.manifest$", r"\.\d{5}\.0$", r"\.range$"))
        if names := [name for name in self.bucket.names("") if re.search(kind, name)]:
            data = self.bucket.objects.pop(name := self.rng.choice(names[-4:]))
            if self.rng.random() < 0.5:
                self.bucket.objects[name] = data[:-9] + bytes([(data[-9] + 1) % 256]) + data[-8:]
            elif name.startswith("values") and self.rng.random() < 0.5:  # Its checksums are right.
                self.objects.write(int(name.split(".")[2], 16), bytes(100))

    def is_sound(self, target: Target) -> bool:
        try:
            machine = BackupHistory(self.store, CLUSTER).state(target).machine
            data = {
                item.key: b"".join(read_pieces(self.objects, item.reference))
                if item.reference
                else item.value
                for item in items_of(machine.view(b"", None))
            }
        except RaftkvError:
            return False
        assert data == self.data_at[machine.applied_index], f"{target} has the wrong data"
        assert target.to_revision in (None, machine.revision), f"{target} has the wrong revision"
        return True


class Operator:
    def __init__(self, past: Past, directory: Path) -> None:
        self.past, self.rng, self.directory, self.counts = past, past.rng, directory, Counter()

    def work(self) -> None:
        self.try_printed_moments()
        for _ in range(self.rng.randint(1, 3)):
            self.past.lose_an_object()
            self.rng.choice((self.verify, self.verify, self.drill, self.prune))()
        while unsound := [each for each in self.offered() if not self.past.is_sound(Target(to_index=each))]:
            self.drill(self.rng.choice(unsound))
        for name in self.status()["bytes_of"]:
            self.verify(name)
        self.try_printed_moments()

    def run(self, *words: object, source: str = URL) -> Result:
        return CliRunner().invoke(cli, [*map(str, words), "--from", source], catch_exceptions=False)

    def status(self, source: str = URL) -> dict:
        return json.loads(self.run("backup", "status", "-o", "json", source=source).stdout)

    def offered(self) -> list[int]:
        spans = self.status()["restorable"]
        return [index for span in spans for index in range(span["from"]["index"], span["to"]["index"] + 1)]

    def verify(self, name: str = "") -> None:
        if not (name := name or self.rng.choice([*self.status()["bytes_of"]] or [""])):
            return
        is_sound, passed = self.past.is_sound(Target(name)), False
        match tool := self.rng.choice(("verify", "download", "verify on a node")):
            case "verify":
                passed = self.run("backup", "verify", name).exit_code == 0
            case "download":
                copy = self.directory / f"copy-{self.counts.total()}"
                result = self.run("backup", "download", name, copy)
                if passed := result.exit_code == 0:
                    (time,) = _TIME.findall(result.stdout)
                    exported = self.run(
                        "backup", "export", "--prefix=none", "--to-time", time, source=copy.as_uri()
                    )
                    assert exported.exit_code == 0, exported.output
            case _:
                with suppress(RaftkvError):
                    passed = bool(node_snapshots._verify(self.past.snapshots, name))
        assert passed == is_sound, f"{tool} misjudges {name}"
        assert (name not in self.status()["damaged"]) == is_sound, f"status contradicts {tool} of {name}"
        self.counts[f"{tool} {'passed' if passed else 'failed'}"] += 1

    def drill(self, index: int = 0) -> None:
        """Runs either drill, up to where it would write data directories or compare the states."""
        if not (index := index or self.rng.choice(self.offered() or [0])):
            return
        target = Target(to_index=index)
        is_sound, passed = self.past.is_sound(target), False
        own = next((each for each in self.past.manifests.values() if each.index == index), None)
        with suppress(RaftkvError):
            if own is not None:
                problem = node_drill.problem_of(self.past.store, own, lambda _: None)
                passed = not problem or "still produces the correct state" in problem
            else:
                new = restore.NewCluster(
                    members=MEMBERSHIP.members,
                    directories={"n1": self.directory / "n1"},
                    store=Destination("memory://scratch"),
                    revisions="long",
                    is_drill=True,
                )
                passed = bool(restore.restore_from(URL, target, new, lambda _: None))
        assert passed == is_sound, f"a drill misjudges entry {index}"
        assert passed or index not in self.offered(), f"status offers entry {index} after a failed drill"
        self.counts[f"drill {'passed' if passed else 'failed'}"] += 1

    def prune(self) -> None:
        snapshots = [Target(name) for name in self.status()["bytes_of"]]
        states = [Target(to_index=index) for index in self.offered()]
        last = next(filter(self.past.is_sound, reversed([*states, *snapshots])), None)
        result = self.run("snapshot", "prune", "--yes", "--keep", self.rng.choice((1, 1, 2)))
        assert result.exit_code == 0, result.output
        assert last is None or self.past.is_sound(last), f"the prune has deleted {last}"
        self.counts["prune with damage" if "not counted" in result.stderr else "prune"] += 1

    def try_printed_moments(self) -> None:
        """Call this only while all damage is known."""
        moments = set()
        for end in (end for span in self.status()["restorable"] for end in span.values()):
            moments |= {
                f"index:{end['index']}",
                end["time"],
                end["revision"] and f"revision:{end['revision']}",
            }
        for snapshot in map(json.loads, self.run("snapshot", "list", "-o", "json").stdout.splitlines()):
            if "damage" not in snapshot:
                moments |= {snapshot["time"], f"revision:{snapshot['revision']}"}
        time_s = (TIME_MS + self.rng.randrange(self.past.now_ms + 500)) / 1000
        for target in (
            ("--to-time", time_s),
            ("--to-index", self.rng.randint(1, len(self.past.data_at) + 3)),
        ):
            _, _, nearest = self.run("backup", "export", *target).stderr.partition("Restorable: ")
            moments |= self._moments_in(nearest)
        changes = self.run("backup", "changes", self.rng.choice(KEYS).decode(), "--count", 3)
        if changes.exit_code == 0 and "WARNING" not in changes.stderr:
            moments |= self._moments_in(changes.stdout)
            if self.past.is_sound(Target()):
                moments |= set(_TIME.findall(changes.stderr))
        for moment in sorted(filter(None, moments)):
            assert self.past.is_sound(parse_restore_point(None, None, moment)), (
                f"{moment} is printed, but refused"
            )
            self.counts["moment"] += 1

    @staticmethod
    def _moments_in(text: str) -> set[str]:
        return {*_TIME.findall(text), *map(":".join, re.findall(r"(index|revision) (\d+)", text))}


def run_seed(seed: int) -> Counter:
    """Returns how often each thing was tried. Raises AssertionError."""
    rng, buckets = random.Random(seed), defaultdict(MemoryBucket)
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch.multiple(stored_log, SEAL_BYTES=rng.choice((50, 400)), SECTION_RANGES=rng.choice((2, 64))),
        mock.patch.multiple(restore, open_bucket=lambda url, *_: buckets[url], restore=mock.DEFAULT),
        mock.patch.object(node_drill, "ARCHIVE_TIMEOUT_S", 0),
        mock.patch.object(check, "KEYS_AT_ONCE", rng.choice((1, 1000))),
    ):
        past = Past(rng, Path(directory) / "local")
        buckets[URL] = past.bucket
        operator = Operator(past, Path(directory))
        operator.work()
    return operator.counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--start", type=int, default=0)
    options, counts, failures = parser.parse_args(), Counter(), 0
    for seed in range(options.start, options.start + options.seeds):
        try:
            counts += run_seed(seed)
        except AssertionError as error:
            print(f"seed {seed}: {error}", flush=True)
            failures += 1
    print(
        f"{options.seeds} seeds, {failures} failed:", *(f"{n} {name};" for name, n in sorted(counts.items()))
    )
    return int(failures > 0)


if __name__ == "__main__":
    raise SystemExit(main())
