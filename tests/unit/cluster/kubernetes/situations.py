"""Describes the volumes and backups that a recovery finds."""

from cluster.kubernetes.plan import (
    Backup,
    Situation,
    Stores,
    Volume,
)

STORE = "file:///backups"


def copy_of(cluster, revision, *predecessors):
    return {
        "cluster": cluster,
        "revision": revision,
        "predecessors": predecessors,
        "log_end": (1, revision),
        "has_writes": True,
    }


def situation_of(volumes, *backups, replicas=5):
    """The pods are named by their ordinals. There are at least three voters."""
    pods = tuple(map(str, range(max(3, len(volumes)))))
    stopped = {"state": "stopped", "voters": pods, "members": pods}
    found = tuple(Volume(pod=str(pod), **stopped | volume) for pod, volume in enumerate(volumes))
    stored = tuple(Backup(**{"url": STORE, "time": "noon", "is_local": True} | backup) for backup in backups)
    return Situation(found[:replicas], found[replicas:], Stores(stored))


A5, A8, A9 = (copy_of("A", revision) for revision in (5, 8, 9))
