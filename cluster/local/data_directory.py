"""The lock and the saved settings in a local cluster's data directory.

Members record each other's addresses when the cluster forms. So the settings that decide those addresses are
saved in DATA_DIR/up.json, and a later `raftkv up` starts the same cluster without any flags.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from cluster.local.layout import Layout
from cluster.local.ports import port_is_free, port_owner, ports_of
from cluster.private_files import replace_private

NODES_MAX = 9


@contextlib.contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """Locks DATA_DIR/up.lock, which contains the holder's pid."""
    try:
        data_dir.mkdir(parents=True, exist_ok=True)
        lock = (data_dir / "up.lock").open("a+")
    except OSError as error:
        raise click.ClickException(f"--data-dir {data_dir}: {error.strerror}") from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.seek(0)
            raise click.ClickException(
                f"another `raftkv up` (pid {lock.read().strip() or 'unknown'}) runs on {data_dir}; stop "
                "that one, or give this one a --data-dir and a --base-port of its own"
            ) from None
        lock.truncate(0)
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        yield


class Shape(NamedTuple):
    """The cluster settings that a data directory saves between runs."""

    nodes: int
    base_port: int
    tls: bool
    auth: bool

    def layout(self, data_dir: Path) -> Layout:
        return Layout(data_dir, nodes=self.nodes, base_port=self.base_port, tls=self.tls)


def settle_shape(
    data_dir: Path,
    *,
    nodes: int | None,
    base_port: int | None,
    tls: bool | None = None,
    auth: bool | None = None,
) -> Shape:
    """Saves and returns the settings to run with. An argument is None if the user did not give its flag.

    Until the directory has members, the arguments override the saved settings, and are saved in turn. After
    that, the members have recorded their addresses, so an argument that differs raises UsageError.
    """
    record = data_dir / "up.json"
    saved = _read_shape(record) or Shape(nodes=3, base_port=8400, tls=False, auth=False)
    if not has_members(data_dir):
        shape = Shape(
            nodes or saved.nodes,
            base_port or saved.base_port,
            saved.tls if tls is None else tls,
            saved.auth if auth is None else auth,
        )
        if ports_of(shape.base_port, shape.nodes)[-1] > 65535:
            raise click.UsageError(f"--base-port {shape.base_port} leaves no room for {shape.nodes} nodes")
        replace_private(record, f"{json.dumps(shape._asdict())}\n".encode())
        return shape
    comparisons = (
        ("--nodes", nodes, saved.nodes),
        ("--base-port", base_port, saved.base_port),
        ("--tls", tls, saved.tls),
        ("--auth", auth, saved.auth),
    )
    for flag, requested, existing in comparisons:
        if requested is not None and requested != existing:
            raise click.UsageError(
                f"{flag} {requested}: the cluster in {data_dir} was formed with {flag} {existing}, which "
                f"its members have recorded; omit {flag}, or choose another --data-dir"
            )
    return saved


def has_members(data_dir: Path) -> bool:
    """Whether a node has started in the directory, or was restored into it."""
    return any(data_dir.glob("*/identity.json"))


def _read_shape(record: Path) -> Shape | None:
    try:
        known = json.loads(record.read_text())
        nodes, base_port = int(known["nodes"]), int(known["base_port"])
        return Shape(nodes, base_port, bool(known.get("tls", False)), bool(known.get("auth", False)))
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise click.ClickException(
            f'{record} is unreadable ({error}); it holds the cluster\'s shape, as in {{"nodes": 3, '
            '"base_port": 8400}: fix it or choose another --data-dir'
        ) from error


def refuse_taken_ports(base_port: int, nodes: int) -> None:
    for port in ports_of(base_port, nodes):
        if not port_is_free("127.0.0.1", port):
            description = "a process that is not visible in /proc"
            if owner := port_owner(port):
                description = f"pid {owner.pid}: {owner.command[:120]}"
            raise click.ClickException(
                f"port {port} on 127.0.0.1 is in use by {description}; stop that, or choose another "
                "--base-port (and --data-dir, where this one's cluster has formed)"
            )


def own_store(data_dir: Path) -> Path:
    """Returns the directory that holds a local cluster's values and backups, unless it has another store."""
    return data_dir.absolute() / "store"
