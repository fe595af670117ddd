"""One worker process of a node. `workers/processes.py` starts it and sends its configuration on stdin.

It exits only when the node does. It ignores SIGTERM and SIGINT, because the node coordinates the shutdown.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import signal
import socket
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
import uvloop

from raftkv.config.limits import Limits
from raftkv.config.load import Config
from raftkv.http.listeners import connections_within, raise_open_files_limit
from raftkv.kv import collector
from raftkv.server.log_setup import configure_log, hide_in_log
from raftkv.server.wiring import host_names, notes_of, request_log, secrets_of, security_of, spans_of
from raftkv.system.watched_files import Watcher
from raftkv.workers.server import WorkerServer, start_worker

OOM_SCORE_ADJUSTMENT: Final = "500"  # Workers are killed first, which costs only their connections.
PR_SET_PDEATHSIG: Final = 1  # prctl(2)


class Start(msgspec.Struct, frozen=True):
    """`address` is where the node listens for workers. `sockets` are this worker's file descriptors."""

    config: Config
    address: bytes
    sockets: list[int]
    workers: int


def encoded(config: Config, address: bytes, sockets: list[int]) -> bytes:
    """Encodes a worker's `Start` message, without the secrets that it does not need."""
    worker_config = replace(
        config,
        bootstrap_token=None,
        legacy_secret=None,
        backup_keys=(),
        audit_key=None,
        peer_tls_cert=None,
        peer_tls_key=None,
    )
    if config.tls_client_ca is None:  # otherwise it needs the secrets to vouch for client certificates
        worker_config = replace(worker_config, secrets=(), secret_file=None)
    return msgspec.msgpack.encode(Start(worker_config, address, sockets, config.workers), enc_hook=str)


def decoded(data: bytes) -> Start:
    return msgspec.msgpack.decode(data, type=Start, dec_hook=lambda kind, text: kind(text))


def share_of(limits: Limits, workers: int, open_files: int) -> Limits:
    """Returns one worker's share of the node's connection limits. Each worker may use `open_files`
    descriptors, and a connection takes two while it is handed to the node.
    """
    share = replace(
        limits,
        connections_max=max(1, limits.connections_max // workers),
        buffered_body_bytes_max=limits.buffered_body_bytes_max // workers,
    )
    return connections_within(share, open_files // 2)


def main() -> None:
    start = decoded(sys.stdin.buffer.read())
    config = start.config
    configure_log(config.log_format, config.log_level, config.name, sys.stderr, secrets_of(config))
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUSTMENT)
    # If this process is suspended when the node dies, it must resume and exit, to release the port.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
    with (
        contextlib.suppress(ConnectionError),  # the node has already exited
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        runner.run(run(start))


async def run(start: Start) -> None:
    """Serves clients until the node closes this worker or exits."""
    config, loop = start.config, asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, lambda: None)
    security = security_of(config)
    watcher = Watcher(security.watched)
    watcher.start()
    loop.add_signal_handler(signal.SIGHUP, watcher.poll_now)
    notes = notes_of(config)
    for keys in security.keys:
        keys.on_change.append(hide_in_log)
        if notes is not None:
            keys.on_change.append(notes.set_secrets)
    spans = spans_of(config, lambda: (server.service.leadership.role, server.service.machine.revision))
    server: WorkerServer = await start_worker(
        start.address,
        [socket.socket(fileno=fd) for fd in start.sockets],
        name=config.name,
        on_lost=_exit_immediately,
        limits=share_of(config.limits, start.workers, raise_open_files_limit()),
        route=config.route,
        security=security,
        notes=notes,
        requests=request_log(config, spans),
        hosts=host_names(config),
        tasks_only=config.audit != "admin",  # only the node records who used which keys
    )
    collector.freeze_startup_objects()
    await server.closed.wait()
    if spans is not None:
        spans.close()


def _exit_immediately(server: WorkerServer) -> None:
    """Resets all connections and exits. The node is gone, so pending requests will get no response."""
    for connection in list(server.connections):
        connection.drop()
    os._exit(0 if server.closing else 1)


if __name__ == "__main__":
    main()
