"""A restore drill: restores a backup into scratch nodes, and compares their state with it.

The restored files are checked against the manifest: the state's SHA-256, recomputed from the snapshot's
pages, the counts and the state hash. Every node is then compared with the restored state over HTTP: each key,
its value, its content type and its revisions. Offloaded values are copied to a scratch store, and the nodes
serve them from there.

Time passes on the nodes: their first log entry already expires old idempotency records, and keys expire with
their leases. So a node's hash and key count are compared with the restored state after applying the nodes'
own entries. Keys with a lease are checked only in this way.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from cluster.backups.comparison import from_client_item, items_of, same_content
from cluster.local import LocalCluster, NodeFailed, find_base_port
from cluster.local.data_directory import own_store
from cluster.local.layout import Layout
from cluster.private_files import write_private
from raftkv.access.secret import COST, SALT_BYTES, hashed, new_token
from raftkv.backup.layout.ranges import COMMANDS
from raftkv.backup.reading.recovery import Recovered, Target
from raftkv.backup.reading.replay import StepProgress, apply_entry
from raftkv.client import SyncClient
from raftkv.config.settings import SETTINGS
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, CreateToken, RevokeToken
from raftkv.kv.tokens import ROOT, TOKENS_MAX, Grant, Token
from raftkv.model import Item
from raftkv.node import startup
from raftkv.node.restore import Restored
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.source_check import LossPolicy
from raftkv.restore.values import Destination, has_values
from raftkv.storage.encryption import DiskKeys
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.opening import read_all
from raftkv.storage.journal.wal import Wal
from raftkv.storage.snapshot.store import manifest_like

READY_SECONDS_MAX = 120.0
CLIENT_SECONDS_MAX = 60.0


@dataclass(frozen=True, slots=True)
class Check:
    name: str
    expected: object
    found: object

    @property
    def ok(self) -> bool:
        return self.expected == self.found


def drill(
    url: str,
    target: Target,
    nodes: int,
    directory: Path,
    *,
    keys: Sequence[bytes],
    report: Callable[[str], None],
    progress: StepProgress = lambda *_: None,
    loss: LossPolicy | None = None,
) -> list[Check]:
    """Restores the backup into `directory`, runs nodes there, and returns the checks, passed or not.

    `keys` decrypt the store, and encrypt the scratch directories. Raises RaftkvError or NodeFailed.
    """
    started_at = time.monotonic()
    layout = Layout(directory, nodes=nodes, base_port=find_base_port(nodes))
    new = NewCluster(
        members=layout.members(),
        directories=layout.node_dirs(),
        store=Destination(own_store(directory).as_uri()),
        keys=DiskKeys(tuple(keys), encrypts=bool(keys)),
        # "long" restores the state unchanged. Other choices may set a flag in the state that keeps revision
        # numbers short, and it would then differ from the backup.
        revisions="long",
        is_drill=True,
        loss=loss,
    )
    recovered, restored = restore_from(url, target, new, report, progress)
    restored_at = time.monotonic()
    tokens = recovered.machine.tokens
    token = (
        _admit(layout, restored, recovered.machine, new.keys) if tokens.enabled or tokens.has_tokens else None
    )
    arguments = ["--encrypt-data-dir"] if keys else []
    arguments += ["--snapshots", new.store.url] if has_values(recovered.machine) else []
    with LocalCluster(
        directory,
        nodes=nodes,
        base_port=layout.base_port,
        auth=token is not None,
        extra_args=arguments,
        env=_scratch_environment(keys),
    ) as cluster:
        cluster.start_all()
        cluster.wait_ready(timeout_s=READY_SECONDS_MAX)
        ready_at = time.monotonic()
        observations = {name: _observe(cluster, name, recovered.machine, token) for name in cluster.names}
        compared_at = time.monotonic()
        cluster.stop_all()
    checks = [*_check_files(recovered, restored)]
    expected = _replay_new_entries(recovered.machine, new.directories.values(), new.keys)
    for name, observation in observations.items():
        checks += _check_node(name, observation, expected[observation.index])
    report(
        f"restored in {restored_at - started_at:.1f} s, ready after {ready_at - restored_at:.1f} s more, "
        f"compared in {compared_at - ready_at:.1f} s"
    )
    return checks


def _admit(layout: Layout, restored: Restored, machine: Machine, keys: DiskKeys) -> str:
    """Returns a new administrator's token for the scratch nodes, because a backup has only the hashes of its
    own. It is created by an entry in their journals, which leaves the restored snapshot as it is."""
    token, salt = new_token(), secrets.token_bytes(SALT_BYTES)
    digest = hashed(token.text.rpartition("_")[2].encode(), salt)
    commands: list[Command] = [
        CreateToken(Token(token.id, "drill", (Grant("admin"),), salt, digest, COST, 0))
    ]
    if machine.tokens.count >= TOKENS_MAX:
        dispensable = min(machine.tokens, key=lambda each: (each.name == ROOT, each.lasts))
        commands.insert(0, RevokeToken(dispensable.id))
    entry = encode_entry(machine.log_time_ms, map(encode, commands), COMMANDS)
    for directory in restored.directories:
        with closing(Wal.open(OsDisk(directory / "journal"), keys=keys)) as wal:
            wal.add(entry, restored.manifest.index + 1, restored.manifest.term)
            startup.sync(wal)
    write_private(layout.token_path, token.text.encode())
    return token.text


def _scratch_environment(keys: Sequence[bytes]) -> dict[str, str]:
    """Clears the settings of any node on this machine: TLS, tokens and the backup store."""
    environment = dict.fromkeys(("RAFTKV_CONFIG", *(setting.environment for setting in SETTINGS)), "")
    environment["RAFTKV_BACKUP_KEY"] = " ".join(key.hex() for key in keys)
    return environment


def _check_files(recovered: Recovered, restored: Restored) -> Iterator[Check]:
    """Compares the new files with the source's manifest.

    Yields nothing for an etcd snapshot, or after a replay of the log: no manifest describes such a state.
    """
    manifest, written = recovered.snapshot, restored.manifest
    if manifest is None or recovered.entries:
        return
    # The digests are comparable only if both snapshots cut the state into pages in the same way.
    if manifest.cutting == written.cutting:
        # The source may have another format than a restore writes, and so another page layout.
        alike = written if written.layout is manifest.layout else manifest_like(manifest, recovered.machine)
        yield Check("sha256 of the state", manifest.sha256, alike.sha256)
    yield Check("keys", manifest.keys, written.keys)
    yield Check("bytes of keys and records", manifest.data_bytes, written.data_bytes)
    yield Check("outcomes kept", manifest.idempotency_records, written.idempotency_records)
    yield Check("revision", manifest.revision, written.revision)
    yield Check("state hash", manifest.state_hash, written.state_hash)


class _Summary(NamedTuple):
    """What a node's status reveals about its state."""

    keys: int
    state_hash: str


@dataclass(frozen=True, slots=True)
class _Observation:
    index: int  # The index of the last log entry that the node had applied.
    summary: _Summary
    difference: str | None  # The first difference from the backup's keys, or None if they are equal.


def _observe(cluster: LocalCluster, name: str, machine: Machine, token: str | None) -> _Observation:
    status = cluster.status(name)
    if status is None:
        raise NodeFailed(f"{name} does not report its status")
    with SyncClient((cluster.api_url(name),), timeout_s=CLIENT_SECONDS_MAX, token=token) as client:
        difference = _first_difference(machine, client)
    summary = _Summary(status["keys"], status["agreement"]["hash"])
    return _Observation(status["applied_index"], summary, difference)


def _replay_new_entries(
    machine: Machine, directories: Iterable[Path], keys: DiskKeys
) -> Mapping[int, _Summary]:
    """Applies to `machine` the entries that the nodes appended. Returns its summary after each, by index."""
    states = {machine.applied_index: _Summary(machine.keys, machine.state_hash.hex())}
    for directory in directories:
        with closing(OsDisk(directory / "journal")) as disk:
            entries = read_all(disk, keys).entries
        for payload, index, _ in entries:
            if index > machine.applied_index:
                apply_entry(machine, index, payload)
                states[index] = _Summary(machine.keys, machine.state_hash.hex())
    return states


def _check_node(name: str, observed: _Observation, expected: _Summary) -> Iterator[Check]:
    yield Check(f"{name}: keys", expected.keys, observed.summary.keys)
    yield Check(f"{name}: state hash", expected.state_hash, observed.summary.state_hash)
    yield Check(f"{name}: every key, value and revision", "equal", observed.difference or "equal")


def _first_difference(machine: Machine, client: SyncClient) -> str | None:
    """Describes the first difference among the keys without a lease, if there is one."""
    exported = (item for item in map(from_client_item, client.export()) if not item.lease)
    with closing(machine.view(b"", None)) as view:
        expected = (item for item in items_of(view) if not item.lease)
        for expected_item, actual_item in zip_longest(expected, exported):
            if expected_item is None or actual_item is None:
                return f"{'more' if expected_item is None else 'fewer'} keys"
            same_metadata = _without_value(expected_item) == _without_value(actual_item)
            if not same_metadata or not same_content(expected_item, actual_item):
                return f"differs under {repr(expected_item.key).removeprefix('b')}"
    return None


def _without_value(item: Item) -> Item:
    return replace(item, value=b"", reference=None)
