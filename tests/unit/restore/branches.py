"""A store with the backups of several related clusters."""

import itertools

from msgspec.structs import replace

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.kv.command import encode, encode_entry
from raftkv.model import Member, Predecessor
from raftkv.node.restore import membership_of
from raftkv.storage.snapshot.store import write_snapshot
from tests.unit.backup_samples import TERM, TIME_MS, Source
from tests.unit.cluster.commands.running import run

MEMBERS = [f"--member=n{n}=127.0.0.1:{n}1,http://127.0.0.1:{n}0" for n in (1, 2)]


class Backups:
    """Each call of `add` backs up a later state, at a later time."""

    def __init__(self, directory):
        self.directory, self.numbers = directory, itertools.count(6)

    def add(self, cluster, *predecessors, port=11, is_empty=False, store="store", log=(), tail=0):
        """`log` has the commands that make up the state, of which the snapshot lacks the last `tail`."""
        index = next(self.numbers)
        bucket = DirectoryBucket(self.directory / store)
        source = Source(self.directory / cluster, bucket=bucket, cluster=cluster)
        source.local._clock = lambda: TIME_MS / 1000 + index
        members = [Member("n1", f"127.0.0.1:{port}", "http://127.0.0.1:10")]
        membership = replace(
            membership_of(cluster, members),
            predecessors=tuple(Predecessor(each, abandoned=False) for each in predecessors),
        )
        for at, command in enumerate(log, 2):
            source.log[at] = (TERM, b"\0" + encode_entry(at, [encode(command)]))
        machine = source.machine(1 + len(log) - tail if log or is_empty else index)
        manifest = write_snapshot(source.local, machine, TERM, membership, lambda *_: None)
        source.snapshots.publish(source.local, manifest.id, term=TERM, publisher="n1")
        if tail:
            source.archive(1 + len(log), newest=source.begin(manifest.index))
        self.store = source.store
        return manifest

    def restore(self, cluster, *flags, rejected=False):
        data = self.directory / f"data-{next(self.numbers)}"
        where = (f"--from={self.directory}/store", f"--cluster={cluster}", f"--data-dir={data}")
        result = run("backup", "restore", *where, *MEMBERS, *flags)
        assert (result.exit_code, data.exists()) == (2 if rejected else 0, not rejected), result.output
        return result.output
