"""Drives the load generators, which use each system's usual client: go/load, and `python_load.py`."""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from loadtest.bench import programs
from loadtest.bench.cases import Job, Program, Requests, Traffic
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
    latencies_ns: Sequence[int] = ()  # only at a fixed rate

    def checked(self) -> Report:
        if self.failures:
            raise Failed(f"{self.failures} requests failed: {self.failure}")
        return self


@dataclass(frozen=True, slots=True)
class PythonReport:
    """An operation that fails ends the generator, so there is no count of failures."""

    requests: int
    seconds: float
    client_cpu_s: float


class Generator:
    """One process, which keeps its connections until it is closed. Each method may raise Failed."""

    def __init__(self, *arguments: str, program: Sequence[str] = ()) -> None:
        self._process = subprocess.Popen(
            [*(program or [programs.go_program("load")]), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            preexec_fn=die_with_parent(os.getpid()),
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders, self._reports = self._process.stdin, self._process.stdout

    @classmethod
    def for_requests(cls, case: Requests, protocol: str, addresses: Sequence[str]) -> Generator:
        """Returns once the connections are open and the keys are written."""
        generator = cls()
        load = {
            "protocol": protocol,
            "endpoints": addresses,
            "operation": case.operation,
            "value_bytes": case.value_bytes,
            "clients": case.clients,
        }
        generator._order(load, TURN_OVERRUN_S_MAX)
        return generator

    @classmethod
    def for_job(cls, job: Job, address: str, keys: int) -> Generator:
        """Returns once the job is prepared. `finish` then runs it, or ends it if it is the probe."""
        generator = cls(f"-job={job.name}", f"-endpoint={address}", f"-keys={keys}", f"-count={job.count}")
        generator._read_line(JOB_S_MAX)
        return generator

    @classmethod
    def for_deployment(cls, **deployment: object) -> Generator:
        """Returns once the keys are written. The fields are those in go/load/deployed.go."""
        generator = cls("-deployed")
        generator._order(deployment, JOB_S_MAX)
        return generator

    @classmethod
    def for_python(cls, system: str, address: str, *, in_tasks: bool) -> Generator:
        paths = [programs.ROOT, *([programs.etcd_python_clients()] if system == "etcd" else [])]
        python = ("env", f"PYTHONPATH={os.pathsep.join(map(str, paths))}", sys.executable)
        return cls(
            "-m",
            "loadtest.bench.python_load",
            system,
            address,
            "tasks" if in_tasks else "threads",
            program=python,
        )

    @property
    def is_closed(self) -> bool:
        return self._reports.closed

    def run(self, seconds: float) -> Report:
        return Report(**json.loads(self._order({"seconds": seconds}, seconds + TURN_OVERRUN_S_MAX)))

    def run_python(self, case: Program, seconds: float) -> PythonReport:
        order = {"operation": case.operation, "clients": case.clients, "seconds": seconds}
        return PythonReport(**json.loads(self._order(order, seconds + TURN_OVERRUN_S_MAX)))

    def send(self, case: Traffic, seconds: float) -> Report:
        order = {
            "rate": case.rate,
            "writers": case.writers,
            "reconnects": case.reconnects,
            "seconds": seconds,
        }
        return Report(**json.loads(self._order(order, seconds + TURN_OVERRUN_S_MAX)))

    def finish(self) -> Report:
        self._orders.close()
        return Report(**json.loads(self._read_line(JOB_S_MAX)))

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._orders.close()
        self._reports.close()

    def _order(self, order: Mapping[str, object], timeout_s: float) -> bytes:
        if self.is_closed:
            raise Failed("the load generator has failed in an earlier turn")
        with suppress(BrokenPipeError):  # Reading reports that.
            self._orders.write(json.dumps(order).encode() + b"\n")
        return self._read_line(timeout_s)

    def _read_line(self, timeout_s: float) -> bytes:
        has_output = bool(select.select([self._reports], [], [], timeout_s)[0])
        if has_output and (line := self._reports.readline()):
            return line
        self.close()
        reason = "gave up, and has printed why" if has_output else f"took over {timeout_s:.0f} s"
        raise Failed(f"the load generator {reason}")
