"""Rounds of systems and cases: A B C, A B C, …, each system alone on the machine while it is measured.

A round starts each system in turn on fresh data, fills it, runs its cases and stops it; so what changes on
the machine over the minutes (neighbours, the disk) affects every system in every round. A sample counts only
if nothing failed and the system has what it acknowledged: see `check`.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median, quantiles

from cluster.local import NodeFailed
from loadtest.bench.load import Load, LoadFailed
from loadtest.bench.processes import StartFailed, machine_busy_seconds
from loadtest.bench.requests import (
    KEYS,
    Case,
    operations_a_request,
    value,
    writes_expected,
    written,
)
from loadtest.bench.results import Sample
from loadtest.bench.systems import Refused, System
from raftkv.journal.disk import sync_data

MEMORY_DIRECTORY = Path("/dev/shm")
WARM_UP = Case("put", 128, 64)
WARM_UP_SECONDS = 1
SYNC_PROBES = 200
FAILURES = (StartFailed, NodeFailed, Refused, LoadFailed, OSError)

Reporter = Callable[[str], None]


def play_round(
    number: int, plan: Sequence[tuple[System, Sequence[Case]]], directory: Path, seconds: int, say: Reporter
) -> list[Sample]:
    samples: list[Sample] = []
    for system, cases in plan:
        if cases:
            samples += play_system(number, system, cases, directory, seconds, say)
    return samples


def play_system(
    number: int, system: System, cases: Sequence[Case], directory: Path, seconds: int, say: Reporter
) -> list[Sample]:
    """A system that fails to start or crashes yields failed samples instead of ending the run."""
    samples: list[Sample] = []
    home = Path(
        tempfile.mkdtemp(prefix=f"{system.name}-", dir=MEMORY_DIRECTORY if system.in_memory else directory)
    )
    try:
        system.start(home)
        warm_up(system)
        filled = 0
        for case in sorted(cases, key=lambda each: each.value_bytes):
            if case.value_bytes != filled:
                filled = case.value_bytes
                fill(system, filled)
            samples.append(measure(number, system, case, seconds))
            say(line(samples[-1]))
    except FAILURES as error:
        done = {sample.case for sample in samples}
        samples += [failed(number, system, case, str(error)) for case in cases if case not in done]
        say(f"{system.name}: {error}")
    finally:
        system.stop()
        shutil.rmtree(home, ignore_errors=True)
    return samples


def warm_up(system: System) -> None:
    system.store(0, value(0, "warm", WARM_UP.value_bytes))
    system.run(WARM_UP, "warm", WARM_UP_SECONDS)


def fill(system: System, size: int) -> None:
    """Every key, so that no read finds nothing."""
    system.store(
        0, value(0, "fill", size)
    )  # on this thread: a process that it starts lives as long as the thread
    if system.stores:
        system.store_all({number: value(number, "fill", size) for number in range(1, KEYS)})


def measure(number: int, system: System, case: Case, seconds: int) -> Sample:
    tag = f"{case.operation}{case.connections}r{number}"
    system.aim()
    writes, cpu, busy = system.writes_made(), system.cpu_seconds(), machine_busy_seconds()
    began = time.monotonic()
    load = system.run(case, tag, seconds)
    took = time.monotonic() - began
    cpu, busy = system.cpu_seconds() - cpu, machine_busy_seconds() - busy
    operations = load.requests * operations_a_request(case)
    capacity = took * (os.cpu_count() or 1)
    return Sample(
        system=system.name,
        round=number,
        case=case,
        operations=operations,
        operations_per_second=operations / load.seconds,
        p50_ms=load.p50_ms,
        p99_ms=load.p99_ms,
        max_ms=load.max_ms,
        server_cpu_seconds=cpu,
        client_cpu_seconds=load.client_cpu_seconds,
        errors=load.errors,
        neighbours_cpu_share=max(0.0, busy - cpu - load.client_cpu_seconds) / capacity,
        problem=check(system, case, tag, load, writes),
    )


def check(system: System, case: Case, tag: str, load: Load, writes_before: int | None) -> str:
    """Describes what is wrong with the responses, or returns an empty string.

    The load generators see statuses above 399 and broken connections. What they don't see: redirects, which
    write nothing (detected by the system's write count), responses without the value (detected by size), and
    values that are not what was put (a few are read back).
    """
    if load.errors:
        return f"{load.errors} requests failed, {load.requests} succeeded"
    if not load.requests:
        return "no request was answered"
    if writes_before is not None and (expected := writes_expected(case, load.requests)):
        made = (system.writes_made() or 0) - writes_before
        if made < expected:
            return f"{expected} writes were acknowledged, {made} were made"
    reads = case.operation in ("get", "stale")
    if reads and load.bytes_an_answer is not None and load.bytes_an_answer < case.value_bytes:
        return f"an answer has {load.bytes_an_answer:.0f} bytes, a value {case.value_bytes}"
    for each in written(case, load.requests) if system.stores else ():
        found, expected_value = system.fetch(each), value(each, tag, case.value_bytes)
        if found != expected_value:
            return f"key {each} holds {str(found)[:40]!r} and not {expected_value[:40]!r}"
    return ""


def failed(number: int, system: System, case: Case, problem: str) -> Sample:
    return Sample(system.name, number, case, 0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0, 0.0, problem or "failed")


def line(sample: Sample) -> str:
    if sample.problem:
        return f"{sample.round}  {sample.system:13} {sample.case!s:46} FAILED: {sample.problem}"
    return (
        f"{sample.round}  {sample.system:13} {sample.case!s:46} {sample.operations_per_second:>9,.0f}/s"
        f"  p50 {sample.p50_ms:7.2f} ms  p99 {sample.p99_ms:7.2f} ms"
        f"  neighbours {sample.neighbours_cpu_share:4.0%}"
    )


def sync_ms(directory: Path) -> tuple[float, float]:
    """Returns the median and p99 in ms of a 4 KiB append plus fdatasync, the floor for a durable write."""
    taken: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(SYNC_PROBES):
            began = time.perf_counter()
            file.write(b"x" * 4096)
            sync_data(file.fileno())
            taken.append((time.perf_counter() - began) * 1000)
    return median(taken), quantiles(taken, n=100)[-1]
