"""Builds a running node from a `Config`, and stops it in order.

Start: disk, raft port, API. The API opens before the cluster has formed, so that people and health checks can
ask what the node waits for.

Stop, on SIGTERM or SIGINT: the node says that it is not ready. After `--drain-seconds` it refuses new writes,
answers what it has accepted, and hands over leadership. Then it closes the API, the engine and the disk,
within 10 s, and exits with 0.

A node that can't trust its data doesn't stop in order. It says why and exits with 1 at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import math
import os
import signal
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from urllib.parse import urlsplit

import uvloop

from raftkv.access.audit import Audit
from raftkv.access.bootstrap import make_first_token
from raftkv.api.telemetry.request_log import RequestLog
from raftkv.client import ClientError, NotFound
from raftkv.config.limits import without_workers
from raftkv.config.load import Config
from raftkv.errors import ConfigError, DiskLost, Fatal, NotAMember, SnapshotDamaged
from raftkv.etcd.api import etcd_api
from raftkv.http.app import ApiServer, connections_within, raise_open_files_limit
from raftkv.kv import collector
from raftkv.metrics import Metrics
from raftkv.net.tls.credentials import Security
from raftkv.node.raft_node import RaftNode
from raftkv.peers.identity import sync_directory
from raftkv.server.log_setup import audit_to_file, configure_log, hide_in_log
from raftkv.server.wiring import (
    disk_keys,
    issuers_of,
    make_service,
    node_settings,
    notes_of,
    open_store,
    secrets_of,
    security_of,
    spans_of,
)
from raftkv.service import resources
from raftkv.service.kv_service import KVService
from raftkv.snapshot.directory import DirectoryStore
from raftkv.watched_files import Watcher

log = logging.getLogger("raftkv.server")

# SIGTERM to exit: 10 s at most. Answering and handing over may take this much of it.
LEAVE_S = 6.0
# Open connections get this long to take the answers that are on their way to them.
API_CLOSE_S = 2.0

# How long the loop may keep the interpreter from the journal's thread, which wants it for a moment, to say
# that a commit is on disk. Python's own 5 ms are several times what the disk takes.
SWITCH_S = 0.0005

# Freed memory that stays with the process. A transaction of 4 MiB is copied several times, and each copy
# would need new pages: 4 ms on a virtual machine, while all other requests wait.
FREED_BYTES_KEPT = 32 << 20
HEAP_BYTES_MAX = 16 << 20  # larger buffers have pages of their own, which go back at once
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # of malloc.h

CAPACITY_LOOK_S = 1.0  # what can be written in that time has to fit below --disk-free-bytes-min
FIRST_TOKEN_LOOK_S = 0.05

REPLACING = "replacing"  # in the empty data directory of a node that replaces its lost member

EXIT_OK, EXIT_FATAL, EXIT_USAGE = 0, 1, 2


def run(config: Config) -> int:
    """Runs one node until a signal or a fatal error; the exit code. One process, one loop."""
    sys.setswitchinterval(SWITCH_S)
    keep_freed_memory()
    configure_log(config.log_format, config.log_level, config.name, sys.stderr, secrets_of(config))
    for warning in config.warnings:
        log.warning("config_warning %s", warning)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(serve(config))
    except ConfigError as error:
        return _report(config, error, EXIT_USAGE)
    except (Fatal, SnapshotDamaged) as error:
        return _report(config, error, EXIT_FATAL)


def keep_freed_memory() -> None:
    """Does nothing with another C library than glibc."""
    with contextlib.suppress(AttributeError):
        set_option = ctypes.CDLL(None).mallopt
        set_option(M_TRIM_THRESHOLD, FREED_BYTES_KEPT)
        set_option(M_MMAP_THRESHOLD, HEAP_BYTES_MAX)


async def serve(config: Config) -> int:
    """The same on a loop that is there already, and without a log."""
    return await _Node(config).run()


def _report(config: Config, error: Fatal | SnapshotDamaged, code: int) -> int:
    log.error("node_stopped code=%s %s", error.code, error)
    if config.log_format == "text":  # whoever reads JSON expects nothing else
        with contextlib.suppress(OSError):  # its disk may be the one that is full
            print(f"raftkv serve: {error}", file=sys.stderr, flush=True)
    return code


class _Node:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._ended: asyncio.Future[None]
        self._on_hangup: list[Callable[[], None]] = []

    async def run(self) -> int:
        config = self._config
        loop = asyncio.get_running_loop()
        self._ended = loop.create_future()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal, number)
        # Whether or not there are files to read again: by default the signal would end the process.
        loop.add_signal_handler(signal.SIGHUP, lambda: [each() for each in self._on_hangup])
        security = security_of(config)
        if security.off:
            log.warning("security_off what=%s see=docs/security.md", ",".join(security.off))
        node = RaftNode(
            node_settings(config),
            open_store=lambda data_dir: DirectoryStore.open(data_dir / "snapshots", disk_keys(config)),
            on_fatal=self._on_fatal,
            remote=open_store(config),
            credentials=security.peer,
        )
        async with AsyncExitStack() as stack:
            self._watch(security, stack)
            stack.push_async_callback(node.stop)
            await node.start()
            for keys in security.keys:
                node.set_secrets(keys.current)
                keys.on_change.append(node.set_secrets)
            notes = notes_of(config)
            if notes is not None:
                for keys in security.keys:
                    notes.set_secrets(keys.current)
                    keys.on_change.append(notes.set_secrets)
            service = make_service(config, node)
            spans = spans_of(config, lambda: (service.leadership.role, service.machine.applied_index))
            if spans is not None:
                stack.callback(spans.close)
            slow_s = config.slow_request_ms / 1000 if config.slow_request_ms else math.inf
            requests = RequestLog(slow_s=slow_s, spans=spans)
            metrics = Metrics()
            metrics.source(node.samples)
            audit_file = None
            if config.audit_file is not None:
                audit_file = audit_to_file(config.audit_file, config.log_format, config.name)
                stack.callback(audit_file.stop)
                self._on_hangup.append(audit_file.reopen)
            fronts = None
            if config.workers:
                from raftkv.server import worker_main
                from raftkv.workers.processes import Fronts

                fronts = Fronts(config.workers, partial(worker_main.encoded, config))
                stack.push_async_callback(fronts.close)
                self._on_hangup.append(fronts.hang_up)
            api = ApiServer(
                service,
                limits=connections_within(config.limits, raise_open_files_limit()),
                route=config.route,
                metrics=metrics,
                security=security,
                issuers=issuers_of(config),
                notes=notes,
                requests=requests,
                other=etcd_api(),
                hosts=(urlsplit(config.client_url).hostname or "", *config.allow_host),
                origins=config.allow_origin,
                audit=Audit(
                    file=audit_file,
                    recorded=config.audit,
                    key=config.audit_key,
                    required=config.audit_required,
                ),
            )
            stack.push_async_callback(api.close)
            listen = None if fronts is None else fronts.start
            await api.open(*config.api, ops=config.ops_listen, listen=listen)
            stack.callback(asyncio.create_task(watch_capacity(service, config)).cancel)
            if config.bootstrap_token is not None:
                stack.callback(asyncio.create_task(first_token(config.bootstrap_token, service, api)).cancel)
            collector.freeze_startup_objects()
            announcement = asyncio.create_task(self._announce(node, service, api))
            stack.callback(announcement.cancel)
            await self._ended
            await self._leave(node, service, api)
        if node.threads_left:
            # A snapshot store has not answered yet. Nothing here depends on its answer, and to end around
            # a library in the middle of its work can crash: this process ends at once instead.
            logging.shutdown()
            os._exit(EXIT_OK)
        return EXIT_OK

    def _watch(self, security: Security, stack: AsyncExitStack) -> None:
        """Certificates, keys and secrets are read again when they change, and at once on SIGHUP."""
        for keys in security.keys:
            keys.on_change.append(hide_in_log)
        if security.watched:
            watcher = Watcher(security.watched)
            watcher.start()
            stack.callback(watcher.stop)
            self._on_hangup.append(watcher.look_now)

    async def _announce(self, node: RaftNode, service: KVService, api: ApiServer) -> None:
        """One line on stdout, once: this node is ready. With JSON it is an event, since the log of a
        container has both stdout and stderr."""
        host = self._config.api[0]
        log.info(
            "node_listens api=%s raft=%s data=%s",
            f"{host}:{api.port}",
            "{}:{}".format(*self._config.raft),
            self._config.data_dir,
        )
        await node.wait_ready()
        while service.lacks_token:  # noqa: ASYNC110  # the state machine tells nobody of its tokens
            await asyncio.sleep(FIRST_TOKEN_LOOK_S)
        cluster, leader = node.status().cluster_id, node.leadership.leader
        if self._config.log_format == "json":
            log.info("node_ready cluster=%s leader=%s", cluster, leader)
            return
        where = where_it_answers(host, api.port, self._config.client_url)
        print(
            f"raftkv: {self._config.name} is ready at {where} (cluster {cluster}, leader {leader})",
            flush=True,
        )

    def _on_signal(self, number: int) -> None:
        log.info("signal_received signal=%s", signal.Signals(number).name)
        if not self._ended.done():
            self._ended.set_result(None)

    def _on_fatal(self, error: Fatal) -> None:
        """Nothing that this process does counts any more: be gone before another answer leaves."""
        if not self._ended.done():
            self._ended.set_exception(error)
        if self._config.replace_lost and (
            isinstance(error, DiskLost)
            or (isinstance(error, NotAMember) and (self._config.data_dir / REPLACING).exists())
        ):
            replace_lost_member(self._config)
        os._exit(_report(self._config, error, EXIT_FATAL))

    async def _leave(self, node: RaftNode, service: KVService, api: ApiServer) -> None:
        api.retire()
        if self._config.drain_seconds:
            await node.hand_over()
            await asyncio.sleep(self._config.drain_seconds)
        service.drain()
        await node.leave(timeout_s=LEAVE_S)
        try:
            async with asyncio.timeout(API_CLOSE_S):
                await api.drain()
        except TimeoutError:
            log.warning("connections_cut after_s=%s", API_CLOSE_S)


def replace_lost_member(config: Config) -> None:
    """Has the cluster take this node, whose disk is empty, in place of the one that it knows.

    The next start joins, or tries this again. Waits for the cluster, since this node serves nobody.

    Asks the leader first whether there is such a member: the node that refused this one may have been removed
    itself, and know only old members. Between the removal and the addition there is none, as after a removal
    that was meant. The file REPLACING tells the next start which of the two it was."""
    from raftkv.client import SyncClient

    begun = config.data_dir / REPLACING
    api = security_of(config).api
    others = [member.client_url for member in config.members if member.name != config.name]
    token = config.bootstrap_token if config.auth == "tokens" else None
    try:
        with SyncClient(others, tls=api.client if api else None, token=token) as client:
            if not begun.exists():
                client.remove_member(config.name, dry_run=True)  # raises NotFound
                begun.touch()
                sync_directory(config.data_dir)
            with contextlib.suppress(NotFound):  # an earlier start removed it
                client.remove_member(config.name)
            client.add_member(
                config.name, peer=config.member.peer, client_url=config.client_url, auto_promote=True
            )
    except (ClientError, OSError) as error:
        log.warning("lost_member_not_replaced %s", error)
    else:
        begun.unlink()
        log.warning("lost_member_replaced next_start=joins_as_learner")


def where_it_answers(host: str, port: int, client_url: str) -> str:
    """The URL of the port that listens; and the one that clients are sent to, where its port is another."""
    advertised = urlsplit(client_url)
    if port == (advertised.port or (443 if advertised.scheme == "https" else 80)):
        return client_url
    name = f"[{host}]" if ":" in host else host
    return f"{advertised.scheme}://{name}:{port}; clients are sent to {client_url}"


async def watch_capacity(service: KVService, config: Config) -> None:
    """Keeps the service told of what is left of disk and memory. A disk that hangs holds a thread here and
    nothing else."""
    while True:
        memory = without_workers(config.limits.memory_bytes_max, config.workers)
        reading = await asyncio.to_thread(resources.read, config.data_dir, memory_bytes_max=memory)
        service.capacity.read(reading)
        service.capacity.look_at_quota(service.machine.bytes)
        await asyncio.sleep(CAPACITY_LOOK_S)


async def first_token(text: str, service: KVService, api: ApiServer) -> None:
    """Makes it where the cluster has none."""
    from raftkv.client import Client

    timeout_s = float(api.limits.timeout_seconds)

    async def ask_to_lead() -> None:
        leader_url = service.leadership.leader_url
        credentials = api.security.api
        if leader_url is not None:
            tls = credentials.client if credentials is not None else None
            async with Client(leader_url, tls=tls, timeout_s=timeout_s) as client:
                with contextlib.suppress(ClientError):  # it is asked again
                    await client.transfer_leadership(service.name)

    await make_first_token(
        text,
        hasher=api.hasher,
        machine=lambda: service.machine,
        leads=lambda: service.leads,
        propose=lambda command: service.write(command, timeout_s=timeout_s),
        ask_to_lead=ask_to_lead,
    )
