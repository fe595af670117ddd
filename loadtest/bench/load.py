"""Drives the load generator, a Go program that uses each system's usual client."""

from __future__ import annotations

import json
import os
import select
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from loadtest.bench import programs
from loadtest.bench.cases import Job, Requests
from loadtest.bench.processes import Failed, die_with_parent

TURN_OVERRUN_S_MAX: Final = 60.0  # Its own timeout is shorter, but ZooKeeper's client ignores that.
JOB_S_MAX: Final = 1800.0


@dataclass(frozen=True, slots=True)
class Report:
    requests: int
    failures: int
    failure: str  # the latest
    seconds: float
    p99_s: float
    longest_s: float


class Generator:
    """One process, which keeps its connections until it is closed. Each method may raise Failed."""

    def __init__(self, *arguments: str) -> None:
        self._process = subprocess.Popen(
            [programs.go_program("load"), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            preexec_fn=die_with_parent(os.getpid()),
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders, self._reports = self._process.stdin, self._process.stdout

    @classmethod
    def for_job(cls, job: Job, address: str, keys: int) -> Generator:
        """Returns once the job is prepared. `finish` then runs it, or ends it if it is the probe."""
        generator = cls(f"-job={job.name}", f"-endpoint={address}", f"-keys={keys}", f"-count={job.count}")
        generator._read_line(JOB_S_MAX)
        return generator

    @property
    def is_closed(self) -> bool:
        return self._reports.closed

    def run(self, case: Requests, protocol: str, addresses: Sequence[str], seconds: float) -> Report:
        """The first run of a load also connects and writes the keys, before its clock starts."""
        order = {
            "protocol": protocol,
            "endpoints": addresses,
            "operation": case.operation,
            "value_bytes": case.value_bytes,
            "clients": case.clients,
            "seconds": seconds,
        }
        with suppress(BrokenPipeError):  # Reading reports that.
            self._orders.write(json.dumps(order).encode() + b"\n")
        return Report(**json.loads(self._read_line(seconds + TURN_OVERRUN_S_MAX)))

    def finish(self) -> Report:
        self._orders.close()
        return Report(**json.loads(self._read_line(JOB_S_MAX)))

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._orders.close()
        self._reports.close()

    def _read_line(self, timeout_s: float) -> bytes:
        has_output = bool(select.select([self._reports], [], [], timeout_s)[0])
        if has_output and (line := self._reports.readline()):
            return line
        self.close()
        reason = "gave up, and has printed why" if has_output else f"took over {timeout_s:.0f} s"
        raise Failed(f"the load generator {reason}")
