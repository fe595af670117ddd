"""Runs an automatic restore."""

from contextlib import closing

from raftkv.levels import LEVEL_MIN
from raftkv.model import Member, Membership
from raftkv.node.auto_restore import Request, Staged
from raftkv.node.data_directory import STAGING_DIRECTORY, DataDirectory
from raftkv.node.peers.forming import Persist
from raftkv.node.settings import AutoRestoreSettings
from raftkv.restore.auto_restore import run
from raftkv.storage.encryption import NOT_ENCRYPTED

A, B, C = (letter * 32 for letter in "abc")
MEMBERS = (Member("n1", "127.0.0.1:11", "https://another-client-url:10"),)


def opened(path):
    return closing(DataDirectory.open(path, "n1", NOT_ENCRYPTED, None))


def start(backups, disk=None, *, store="store", mirror="", keys=NOT_ENCRYPTED):
    """Does what a sole member does, by default on a new disk. Returns None if it has formed already."""
    root = backups.directory
    with opened(root / (disk or f"disk-{next(backups.numbers)}")) as data:
        if data.stored.founding is not None:
            return None
        urls = ((root / store).as_uri(), mirror and (root / mirror).as_uri())
        settings = AutoRestoreSettings(*urls, {}, module=run.__module__)
        identity = data.stored.identity
        wanted = Membership("", MEMBERS, (("n1", identity.instance),), level=LEVEL_MIN)
        request = Request(settings, keys, identity, MEMBERS, str(data.path / STAGING_DIRECTORY), wanted)
        outcome = run(request, lambda _: None)
        if isinstance(outcome, Staged):
            data.join_cluster(Persist(outcome.founding))
        return outcome


def source_of(outcome):
    assert isinstance(outcome, Staged), outcome
    return outcome.founding.predecessors[0].cluster
