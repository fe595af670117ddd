"""The process of `raftkv serve`: everything that a node may do only if it has the process to itself.

It tunes the interpreter and the allocator, configures logging, handles signals and chooses the exit code.
SIGTERM and SIGINT stop the node gracefully, with exit code 0, and SIGHUP reloads its files. A node that can't
trust its data logs the reason and exits with 1 at once. One whose settings don't fit its host exits with
2, or with 75 under the systemd unit of `raftkv init`, which then retries.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import sys
from functools import partial
from urllib.parse import urlsplit

import uvloop

from raftkv.access.redaction import redacted
from raftkv.api.http.listeners import raise_open_files_limit
from raftkv.config.load import Config
from raftkv.errors import ConfigError, Fatal, SnapshotDamaged
from raftkv.kv import collector
from raftkv.net.addresses import port_of
from raftkv.server import allocator
from raftkv.server.logs import configure_log, drain, non_blocking, print_line
from raftkv.server.node import NodeServer
from raftkv.server.replace_lost import replace_if_lost
from raftkv.server.systemd import exit_code_for_retry, host_is_booting, notify
from raftkv.server.wiring import secrets_of
from raftkv.service import resources
from raftkv.service.capacity import SHORT_FACTOR
from raftkv.system.build import SameVersionImports
from raftkv.system.etcd_directory import reject_unrestored
from raftkv.system.futures import call_on

log = logging.getLogger("raftkv.server")

# How long the event loop may hold the GIL while the journal thread needs it to report a sync. Python's
# default of 5 ms is several times the duration of the sync.
SWITCH_S = 0.0005

# While the host boots, a node that listens but is not ready reports READY=1 to systemd after this long, so
# that it can't block the boot. If the other members are running, the node joins them sooner, so the services
# that are ordered after it find it ready.
BOOT_WAIT_S = 10.0

EXIT_OK, EXIT_FATAL = 0, 1


def run(config: Config) -> int:
    """Runs a node until a signal or a fatal error, and returns the exit code."""
    sys.setswitchinterval(SWITCH_S)
    # A lazy import must not load code from another release that was installed while the node runs.
    sys.meta_path.insert(0, SameVersionImports())
    allocator.configure()
    configure_log(config.log_format, config.log_level, config.name, sys.stderr, secrets_of(config))
    non_blocking(sys.stdout)
    logging.captureWarnings(True)  # or a library's warning would write to stderr directly
    for warning in config.warnings:
        log.warning("config_warning %s", warning)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            collect = partial(_collect_garbage, config, runner.get_loop())
            allocator.Trimmer(partial(_memory_is_low, config), collect).start()
            return runner.run(serve(config))
    except ConfigError as error:  # The settings are valid in themselves, but don't fit this host.
        return _report(config, error, exit_code_for_retry())
    except (Fatal, SnapshotDamaged) as error:
        return _report(config, error, EXIT_FATAL)
    except Exception as error:  # Python's own traceback would have neither a level nor the log's format.
        log.exception("node_stopped code=%s %s", Fatal.code, error)
        return EXIT_FATAL


def _collect_garbage(config: Config, loop: asyncio.AbstractEventLoop) -> None:
    """Schedules a full collection on the event loop, where finalizers must run. It blocks the loop, so it is
    skipped if the shortage is caused by other processes.
    """
    if _memory_is_low(config, only_own=True):
        call_on(loop, gc.collect)


def _memory_is_low(config: Config, *, only_own: bool = False) -> bool:
    """Whether the node is close to rejecting writes for lack of memory."""
    limits = config.limits
    reading = resources.read(config.data_dir, memory_bytes_max=limits.memory_bytes_max)
    # With `only_own`, memory that other processes have taken counts as available.
    available, used_by_others = reading.memory_available, reading.memory_crowded_out if only_own else 0
    short_bytes = SHORT_FACTOR * limits.memory_available_bytes_min
    return available is not None and available + used_by_others < short_bytes


async def serve(config: Config) -> int:
    """Like `run`, but on the running loop and without configuring the log. Raises errors of startup."""
    if not (config.join or config.replace_lost):
        # Don't bootstrap an empty cluster next to etcd data that has not been migrated.
        reject_unrestored(config.data_dir)
    server = NodeServer(
        config,
        open_files=raise_open_files_limit(),
        on_listening=_on_listening,
        on_waiting=lambda reason: notify(f"STATUS={reason}"),
        on_ready=_announce,
        on_fatal=partial(exit_at_once, config),
    )
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _stop_on_signal, server, number)
    loop.add_signal_handler(signal.SIGHUP, server.reload)
    server.warn_if_insecure()
    await server.run()
    if server.raft.threads_left:
        # A thread is still waiting for the backup store. Nothing depends on its result, and finalizing the
        # interpreter while a library is in the middle of a call can crash.
        drain()
        os._exit(EXIT_OK)
    return EXIT_OK


def _on_listening(server: NodeServer) -> None:
    collector.freeze_startup_objects()
    server.raft.measures.watch_collector()
    if host_is_booting():
        asyncio.get_running_loop().call_later(BOOT_WAIT_S, notify, "READY=1")


def _announce(server: NodeServer) -> None:
    """Prints one line that says the node is ready. With JSON logs it is an event instead, because the log of
    a container mixes stdout and stderr."""
    config = server.config
    notify("READY=1", "STATUS=Ready")
    cluster, leader = server.raft.status().cluster_id, server.raft.leadership.leader
    if config.log_format == "json":
        log.info("node_ready cluster=%s leader=%s", cluster, leader)
        return
    host, _ = config.api
    urls = listening_urls(host, server.port, config.client_url)
    print_line(sys.stdout, f"raftkv: {config.name} is ready at {urls} (cluster {cluster}, leader {leader})")


def _stop_on_signal(server: NodeServer, number: int) -> None:
    log.info("signal_received signal=%s", signal.Signals(number).name)
    notify("STOPPING=1", "STATUS=Stopping")
    server.stop()


def exit_at_once(config: Config, error: Fatal) -> None:
    """Ends the process after a fatal error, before another response can leave it."""
    _report(config, replace_if_lost(config, error), EXIT_FATAL)
    drain()
    os._exit(EXIT_FATAL)


def _report(config: Config, error: Fatal | SnapshotDamaged, code: int) -> int:
    log.error("node_stopped code=%s %s", error.code, error)
    message = redacted(str(error))
    if config.log_format == "text":  # a JSON log must contain only JSON
        print_line(sys.stderr, f"raftkv serve: {message}")
    notify(f"STATUS={message}")
    return code


def listening_urls(host: str, port: int, client_url: str) -> str:
    """Returns the listening URL, followed by the advertised URL if its port differs."""
    advertised = urlsplit(client_url)
    if port == port_of(client_url):
        return client_url
    name = f"[{host}]" if ":" in host else host
    return f"{advertised.scheme}://{name}:{port}; clients are sent to {client_url}"
