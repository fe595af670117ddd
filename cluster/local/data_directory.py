"""The lock and the saved settings in a local cluster's data directory.

Members record each other's addresses when the cluster forms. So the settings that decide those addresses are
saved in DATA_DIR/up.json, and a later `raftkv up` starts the same cluster without any flags.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from cluster.local.layout import Layout
from cluster.local.ports import port_is_free, port_owner, ports_of
from cluster.local.processes import nodes_in
from cluster.private_files import make_directory, replace_private

NODES_MAX = 9
DEFAULT_DATA_DIR = Path("raftkv-data")


def command_for(subcommand: str, data_dir: Path) -> str:
    """Returns the command line for this data directory, as the user would type it in the working
    directory."""
    data_dir = _relative(data_dir)
    option = "" if data_dir == DEFAULT_DATA_DIR else f" --data-dir {shlex.quote(str(data_dir))}"
    return f"{_program()} {subcommand}{option}"


def _program() -> str:
    """`scripts/up` runs raftkv from a virtual environment that the user's shell may not have activated."""
    script = Path(sys.executable).with_name("raftkv")
    if shutil.which("raftkv") or not script.is_file():
        return "raftkv"
    return shlex.quote(f"{_relative(script.parent)}/raftkv")


def _relative(path: Path) -> Path:
    with contextlib.suppress(ValueError, OSError):
        return path.relative_to(Path.cwd())
    return path


@contextlib.contextmanager
def locked(data_dir: Path) -> Iterator[None]:
    """Locks DATA_DIR/up.lock, which contains the holder's pid."""
    try:
        make_directory(data_dir, 0o777)
        lock = (data_dir / "up.lock").open("a+")
    except OSError as error:
        raise click.ClickException(
            f"can't write to {data_dir}: {error.strerror}. Choose another --data-dir."
        ) from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.seek(0)
            raise click.ClickException(
                f"another `raftkv up` (pid {lock.read().strip() or 'unknown'}) is running in {data_dir}. "
                f"Stop it with `{command_for('down', data_dir)}`, or pass another --data-dir and --base-port."
            ) from None
        lock.truncate(0)
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        yield


def is_locked(data_dir: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), (data_dir / "up.lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


class ClusterSettings(NamedTuple):
    """The cluster settings that a data directory saves between runs."""

    nodes: int
    base_port: int
    tls: bool
    auth: bool
    is_open: bool = False  # `--no-auth`, as opposed to neither flag

    def layout(self, data_dir: Path) -> Layout:
        return Layout(data_dir, nodes=self.nodes, base_port=self.base_port, tls=self.tls)


DEFAULT_SETTINGS = ClusterSettings(nodes=3, base_port=8400, tls=False, auth=False)


def resolve_settings(
    data_dir: Path,
    *,
    nodes: int | None,
    base_port: int | None,
    tls: bool | None = None,
    auth: bool | None = None,
) -> ClusterSettings:
    """Returns the settings to run with. An argument is None if the user did not give its flag.

    Until a cluster has formed there, the arguments override the saved settings, and are saved in turn. After
    that, the members have recorded their addresses, so an argument that differs raises UsageError. Only
    `auth` can change, while the nodes are stopped. The caller saves an opening once they are ready.
    """
    record = data_dir / "up.json"
    saved = _read_settings(record) or DEFAULT_SETTINGS
    chosen = saved if auth is None else saved._replace(auth=auth, is_open=not auth)
    if not has_members(data_dir) or (_has_never_formed(data_dir) and not nodes_in(data_dir)):
        settings = chosen._replace(
            nodes=nodes or saved.nodes,
            base_port=base_port or saved.base_port,
            tls=saved.tls if tls is None else tls,
        )
        if ports_of(settings.base_port, settings.nodes)[-1] > 65535:
            raise click.UsageError(f"--base-port {settings.base_port} is too high for {settings.nodes} nodes")
        save_settings(data_dir, settings)
        return settings
    comparisons = (
        (nodes, saved.nodes, f"with --nodes {saved.nodes}"),
        (base_port, saved.base_port, f"with --base-port {saved.base_port}"),
        (tls, saved.tls, "with TLS" if saved.tls else "without TLS"),
    )
    for requested, existing, how in comparisons:
        if requested is not None and requested != existing:
            if not record.exists():
                raise click.UsageError(
                    f"{data_dir} contains members but no up.json, so their settings are unknown. Start them "
                    "with `raftkv serve`, or pass another --data-dir for a new cluster."
                )
            raise click.UsageError(
                f"the cluster in {data_dir} was formed {how}, and `raftkv up` can't change that. For a new "
                "cluster, pass another --data-dir."
            )
    if chosen != saved and nodes_in(data_dir):
        raise click.UsageError(
            f"the cluster is running without {'--auth' if auth else '--no-auth'}. Stop it first, with "
            f"`{command_for('down', data_dir)}`."
        )
    if chosen != saved and chosen.auth:
        save_settings(data_dir, chosen)
    return chosen


def save_settings(data_dir: Path, settings: ClusterSettings) -> None:
    replace_private(data_dir / "up.json", f"{json.dumps(settings._asdict())}\n".encode())


def has_members(data_dir: Path) -> bool:
    """Whether a node has started in the directory, or was restored into it."""
    return any(data_dir.glob("*/identity.json"))


def _has_never_formed(data_dir: Path) -> bool:
    """Whether all nodes are still empty, as after an automatic restore that needs other settings."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        identities = (json.loads(path.read_bytes()) for path in data_dir.glob("*/identity.json"))
        return all(identity["founding"] is None for identity in identities)
    return False


def _read_settings(record: Path) -> ClusterSettings | None:
    try:
        known = json.loads(record.read_text())
        nodes, base_port = int(known["nodes"]), int(known["base_port"])
        tls, auth, is_open = (bool(known.get(name)) for name in ("tls", "auth", "is_open"))
        return ClusterSettings(nodes, base_port, tls, auth, is_open)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise click.ClickException(
            f"{record} is unreadable ({error}). It should hold the cluster's settings, such as "
            '{"nodes": 3, "base_port": 8400}. Correct it, or pass another --data-dir.'
        ) from error


def check_ports_are_free(data_dir: Path, settings: ClusterSettings) -> None:
    ports = ports_of(settings.base_port, settings.nodes)
    port = next((port for port in ports if not port_is_free("127.0.0.1", port)), None)
    if port is None:
        return
    if nodes := nodes_in(data_dir):
        raise click.ClickException(
            f"nodes are still running in {data_dir}: {', '.join(nodes)}. Stop them with "
            f"`{command_for('down', data_dir)}`."
        )
    if other := data_dir_on_port(port):
        user = f"another raftkv cluster. Stop it with `{command_for('down', other)}`"
    elif owner := port_owner(port):
        user = f"pid {owner.pid} ({owner.command[:120]}). Stop it"
    else:
        user = "another program. Stop it (with `raftkv down`, if it is an earlier cluster)"
    # Members have recorded their ports, so only a new cluster can have others.
    options = "--base-port and a new --data-dir" if has_members(data_dir) else "--base-port"
    raise click.ClickException(f"port {port} on 127.0.0.1 is in use by {user}, or pass another {options}.")


def data_dir_on_port(port: int) -> Path | None:
    """Returns the data directory of the local cluster that listens on the port, if /proc shows one."""
    owner = port_owner(port)
    if owner is None or not (option := re.search(r" --data-dir (.+) --api ", owner.command)):
        return None
    data_dir = Path(option[1]).parent
    return data_dir if (data_dir / "up.json").exists() and owner in nodes_in(data_dir).values() else None


def own_store(data_dir: Path) -> Path:
    """Returns a local cluster's default backup store, which holds its backups and offloaded values."""
    return data_dir.absolute() / "store"


def has_offloaded_values(data_dir: Path) -> bool:
    """Whether the backup store in DATA_DIR/store holds offloaded values, so that the nodes can't run without
    it."""
    return (own_store(data_dir) / "objects").is_dir()
