"""A surviving disk, and the responses of its former peers."""

from unittest.mock import Mock

from cluster.diagnosis.old_members import Answers
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.model import Member
from raftkv.node.peers.identity import load_or_create
from raftkv.node.restore import restore
from tests.unit.backup_samples import CLUSTER, Source
from tests.unit.cluster.commands.running import run

MEMBERS = [Member(f"n{n}", f"127.0.0.1:{n}1", f"http://127.0.0.1:{n}0") for n in range(1, 6)]
N1 = "n1=127.0.0.1:11,http://127.0.0.1:10"


class Survivor:
    """The disk of one of five members. Like the backup, it ends at entry 4. Entry 5 is a no-op."""

    def __init__(self, directory):
        self.source = Source(directory, bucket=DirectoryBucket(directory / "store"))
        self.newest = self.source.archive(4)
        self.disk = directory / "n1"
        restore(self.source.recover(), {"n1": self.disk}, MEMBERS, cluster=CLUSTER)
        self.ask = Mock(return_value=Answers())

    def recover(self, *flags, rejected=False, member=N1):
        where = (f"--from={self.disk}", f"--data-dir={self.disk}", f"--snapshots={self.source.store.url}")
        result = run("cluster", "recover", "--unsafe", "--in-place", "--member", member, *where, *flags)
        assert result.exit_code == (2 if rejected else 0), result.output
        assert (load_or_create(self.disk, "n1").identity.cluster == CLUSTER) == rejected
        return result.stderr
