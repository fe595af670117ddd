"""Runs a node on a thread of the application.

The node has its own thread and event loop even under `async with`. On the application's loop, one blocking
call in a request handler would delay heartbeats and depose the leader, and `asyncio.run` would cancel the
node's tasks in no particular order.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
import threading
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Generic, TypeVar

from raftkv.client import Client, SyncClient
from raftkv.config.load import Config
from raftkv.embedded.forks import release_descriptors
from raftkv.embedded.loop import runner_for
from raftkv.embedded.settings import dialable, load_settings, open_files
from raftkv.errors import ConfigError
from raftkv.server.node import NodeServer
from raftkv.server.replace_lost import replace_if_lost
from raftkv.system.futures import Completion, raising_in_block
from raftkv.system.threads import FORKED, threads_are_greenlets

log = logging.getLogger("raftkv.embedded")

LOOPBACK = ("127.0.0.1", "::1", "localhost")

ClientT = TypeVar("ClientT")


class Node(Generic[ClientT]):
    """A member of a cluster, which runs for the duration of a `with` or `async with` block.

        async with Node(data_dir="data") as node:
            await node.client.put("hello", "world")

    Entering the block opens the disk and the ports. It waits for `ready` only in a cluster of one, since the
    other members may be started later, perhaps by the same thread. Leaving the block stops the node
    gracefully. A node can be entered again afterwards.

    A node that can't start raises ConfigError or another Fatal error. A node that fails later stops serving
    at once. `async with` then cancels its block and raises the error. `with` can't interrupt its block, so it
    raises the error at the end; use `stopped` to find out sooner.

    The node stays in the process that started it. A forked child can reach it at `url`, with a new client.
    """

    def __init__(
        self: Node[Any],
        *,
        config: str | os.PathLike[str] | None = None,
        environment: Mapping[str, str] | None = None,
        client_options: Mapping[str, Any] | None = None,
        **settings: object,
    ) -> None:
        """`settings` are those of `raftkv serve`, named as in its TOML file, plus `secret`, `bootstrap_token`
        and `backup_key`. They override `environment`, which overrides the file `config`. RAFTKV_* variables
        are ignored unless you pass `environment=os.environ`.

        Without `member` and `config`, the node is a cluster of one and needs only `data_dir`. It listens on
        free loopback ports, the same ones after a restart if possible.

        `client_options` are keyword arguments for `client`. By default it presents the bootstrap token and
        the node's own certificate.
        """
        self._file = None if config is None else Path(config)
        self._environment = environment or {}
        self._client_options = client_options or {}
        self._settings = settings
        self._run: _Run | None = None  # the latest, which may have ended
        self._client: Any = None  # the latest run's client
        self._block = ExitStack()  # cancels the body of `async with` if the node fails

    @property
    def client(self) -> ClientT:
        """A client of this node: a `Client` under `async with`, a `SyncClient` under `with`."""
        self._current()  # raises before the start
        client: ClientT = self._client
        return client

    @property
    def url(self) -> str:
        """The URL at which programs on this machine reach the node."""
        return self._current().url

    @property
    def ready(self) -> Completion[None]:
        """Completes once the cluster has a leader and this node has caught up: `await node.ready`, or
        `node.ready.result(timeout)`. Raises if the node stops before that."""
        return self._current().ready

    @property
    def stopped(self) -> Completion[None]:
        """Completes when the node has stopped, with its fatal error if it had one."""
        return self._current().stopped

    def __enter__(self) -> Node[SyncClient]:
        run = self._begin()
        try:
            run.started.result()
            self._client = SyncClient(run.url, **self._options(run))
        except BaseException:
            run.stop_and_join()
            raise
        return self  # type: ignore[return-value]  # `with` or `async with` decides the client type

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        run = self._current()
        if run.is_forked:
            return
        try:
            self._client.close()
        finally:
            run.stop_and_join()
        if isinstance(error, Exception | None):  # KeyboardInterrupt and SystemExit take precedence
            run.stopped.result()

    async def __aenter__(self) -> Node[Client]:
        run = self._begin()
        try:
            await run.started
            self._client = Client(run.url, **self._options(run))
        except BaseException:
            await run.stop_and_wait()
            raise
        self._block.enter_context(raising_in_block(run.stopped))
        return self  # type: ignore[return-value]  # `with` or `async with` decides the client type

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        run = self._current()
        if run.is_forked:
            return
        try:
            self._block.__exit__(kind, error, trace)
        finally:
            try:
                await self._client.close()
            finally:
                await run.stop_and_wait()
        if isinstance(error, Exception | None):
            run.stopped.result()

    def _begin(self) -> _Run:
        if self._run is not None and not self._run.stopped.done():
            raise RuntimeError("this Node is already running")
        if threads_are_greenlets():
            raise ConfigError(
                "a Node can't run under gevent's monkey patching, because it needs real threads. Run `raftkv "
                "serve` as a separate process, and connect to it with a SyncClient"
            )
        with ExitStack() as reservations:
            config = load_settings(self._settings, self._environment, self._file, reservations)
            for warning in config.warnings:
                log.warning("config_warning %s", warning)
            self._run = _Run(config, reservations.pop_all())
        return self._run

    def _current(self) -> _Run:
        if self._run is None:
            raise RuntimeError("this Node has not been started; use it in a `with` or `async with` block")
        return self._run

    def _options(self, run: _Run) -> dict[str, Any]:
        token = run.config.bootstrap_token if run.config.auth == "tokens" else None
        return {"token": token, "tls": run.tls, **self._client_options}


class _Run:
    """One run of a node, on a thread that starts at once. Any thread may call its methods.

    `started` completes when the application may enter its block: once the node listens, or in a cluster of
    one, once it is ready. `ready` and `stopped` are those of `Node`. A fatal error fails all that are left.
    """

    def __init__(self, config: Config, reservations: ExitStack) -> None:
        self.config = config
        self.url = _local_url(config)
        self.tls: ssl.SSLContext | None = None  # for clients; set before `started`, None without TLS
        self.started: Completion[None] = Completion()
        self.ready: Completion[None] = Completion()
        self.stopped: Completion[None] = Completion()
        self._stop_requested: Completion[None] = Completion()
        self.is_forked = False
        self._reservations = reservations  # keeps the chosen ports until the node listens on them
        _running.add(self)
        # A daemon, so that a program that never leaves the block can still exit, as if it had crashed.
        self._thread = threading.Thread(target=self._main, name=f"raftkv-node-{config.name}", daemon=True)
        self._thread.start()

    def stop_and_join(self) -> None:
        self._stop_requested.complete(None)
        self._thread.join()

    async def stop_and_wait(self) -> None:
        self._stop_requested.complete(None)
        with suppress(Exception):  # the caller finds the error in `stopped`
            await self.stopped

    def leave_to_parent(self) -> None:
        """Runs in a forked child. The futures are replaced, since a thread may have held their locks."""
        self.is_forked = True
        self.ready, self.stopped = Completion(), Completion()
        for completion in (self.ready, self.stopped):
            completion.fail(RuntimeError(f"this Node {FORKED}"))
        release_descriptors(self.config)

    def _main(self) -> None:
        try:
            with self._reservations, runner_for(self.config) as runner:
                runner.run(self._serve())
        except BaseException as error:  # noqa: BLE001 (the application gets the error from `stopped`)
            try:
                error = replace_if_lost(self.config, error)
            finally:
                log.error("node_stopped node=%s %s", self.config.name, error)
                for completion in (self.started, self.ready, self.stopped):
                    completion.fail(error)
        else:
            self.ready.fail(RuntimeError(f"{self.config.name} was stopped before it was ready"))
            self.stopped.complete(None)
        finally:
            _running.discard(self)

    async def _serve(self) -> None:
        with suppress(OSError):  # the node reports an unusable directory
            # `raftkv serve` keeps its files private with a umask, which is process-wide.
            self.config.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        server = NodeServer(
            self.config, open_files=open_files(), on_listening=self._on_listening, on_ready=self._on_ready
        )
        addresses = (self.config.api, *self.config.extra_api, self.config.raft)
        if any(host not in LOOPBACK for host, _ in addresses):
            server.warn_if_insecure()
        asyncio.wrap_future(self._stop_requested).add_done_callback(lambda _: server.stop())
        await server.run()

    def _on_listening(self, server: NodeServer) -> None:
        self._reservations.close()
        self.tls = None if server.security.api is None else server.security.api.client
        needs_other_members = len(server.raft.status().peers) > 1 or self.config.join
        if needs_other_members:
            self.started.complete(None)

    def _on_ready(self, server: NodeServer) -> None:
        self.ready.complete(None)
        self.started.complete(None)


_running: set[_Run] = set()  # what a forked child must release


def _after_fork() -> None:
    while _running:
        _running.pop().leave_to_parent()


os.register_at_fork(after_in_child=_after_fork)


def _local_url(config: Config) -> str:
    if config.tls_cert is not None:
        return config.client_url  # the certificate is valid for this name
    host, port = config.api
    return "http://" + dialable(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
