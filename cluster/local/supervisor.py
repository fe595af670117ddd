"""Keeps the nodes of `raftkv up` running until the user stops them.

A node that was killed by a signal, or exited with 0, is restarted up to RESTARTS_MAX times in a row. One that
exits with an error would only fail again, so it stays down. In each case the end of its log is shown.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from dataclasses import dataclass
from enum import Enum, auto
from types import FrameType

import click

from cluster.local.announcer import Announcer, report
from cluster.local.nodes import LocalCluster

POLL_SECONDS = 0.5
RESTART_DELAYS_SECONDS = (0.5, 1.0, 2.0, 5.0, 10.0)  # per consecutive crash; the last one repeats
RESTARTS_MAX = 10  # consecutive crashes; the count resets once a node stays up for STEADY_SECONDS
STEADY_SECONDS = 60.0


class _Phase(Enum):
    STARTED = auto()  # Its process runs, or has ended since the last poll.
    BACKING_OFF = auto()  # It has died, and is started again at `restart_at`.
    GIVEN_UP = auto()  # It has exited with an error, or died too often, and stays down.


@dataclass
class _NodeState:
    phase: _Phase = _Phase.STARTED
    started_at: float = 0.0  # of its latest process, on the monotonic clock
    deaths: int = 0  # in a row
    restart_at: float = 0.0


class Supervisor:
    """Polls the nodes from the main thread. With `values_in_store`, it also waits for their store."""

    def __init__(self, cluster: LocalCluster, *, values_in_store: bool = False) -> None:
        self._cluster = cluster
        self._announcer = Announcer(cluster, values_in_store=values_in_store)
        self._stop = threading.Event()
        self._interrupts = 0  # The first Ctrl-C stops the nodes in order, and the second kills them.
        self._nodes = {name: _NodeState() for name in cluster.names}

    def run(self) -> int:
        """Runs until a signal arrives, or every node is permanently down. Returns the exit code."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        self._announcer.print_nodes()
        for name in self._cluster.names:
            self._start(name)
        try:
            while not self._stop.wait(POLL_SECONDS):
                self._supervise()
                self._announcer.report_changes(self._cluster.statuses())
                if all(node.phase is _Phase.GIVEN_UP for node in self._nodes.values()):
                    report("all nodes have failed; see above")
                    return 1
            self._stop_in_order()
        finally:
            self._announcer.close()
        return 0

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGINT:  # only SIGINT counts: `timeout` sends others twice
            self._interrupts += 1
        self._stop.set()
        if self._interrupts > 1:  # don't wait here: the interrupted code may hold the child's lock
            for pid in filter(None, map(self._cluster.pid, self._cluster.names)):
                os.kill(pid, signal.SIGKILL)

    def _start(self, name: str) -> None:
        self._cluster.start(name)
        self._announcer.on_start(name)
        self._nodes[name].started_at = time.monotonic()
        self._nodes[name].phase = _Phase.STARTED

    def _supervise(self) -> None:
        now = time.monotonic()
        for name, node in self._nodes.items():
            if node.phase is _Phase.BACKING_OFF and now >= node.restart_at:
                self._start(name)
                report(f"{name} restarted, pid {self._cluster.pid(name)}")
            elif node.phase is _Phase.STARTED and not self._cluster.alive(name):
                self._handle_exit(name, node, now)

    def _handle_exit(self, name: str, node: _NodeState, now: float) -> None:
        """Reports how a node died, and decides whether and when to restart it."""
        code = self._cluster.exit_code(name)
        assert code is not None
        node.deaths = 1 if now - node.started_at > STEADY_SECONDS else node.deaths + 1
        self._announcer.on_death()
        if code > 0:  # A signal gives a negative code.
            node.phase = _Phase.GIVEN_UP
            report(f"{name} FAILED (exit code {code}) and is not restarted. Its log ends:")
        elif node.deaths > RESTARTS_MAX:
            node.phase = _Phase.GIVEN_UP
            report(f"{name} DIED {node.deaths} times in a row ({cause_of(code)}): giving up. Its log ends:")
        else:
            delay = RESTART_DELAYS_SECONDS[min(node.deaths, len(RESTART_DELAYS_SECONDS)) - 1]
            node.phase, node.restart_at = _Phase.BACKING_OFF, now + delay
            report(f"{name} DIED ({cause_of(code)}), restarting in {delay:g} s. Its log ends:")
        for line in self._cluster.last_log_lines(name, count=8):
            click.echo(f"    {line}")

    def _stop_in_order(self) -> None:
        order = self._cluster.stopping_order()
        report(f"stopping {', '.join(filter(self._cluster.alive, order))} (Ctrl-C again kills them)")
        for name in order:
            if self._cluster.alive(name):
                code = self._cluster.stop(name)
                report(f"{name} stopped" + ("" if code == 0 else f" ({cause_of(code or 0)})"))


def cause_of(code: int) -> str:
    """Describes a process's exit code."""
    if code < 0:
        with contextlib.suppress(ValueError):
            return f"killed by {signal.Signals(-code).name}"
    return f"exit code {code}"
