"""Runs the systems in alternating rounds (A B C, A B C, …), one system at a time.

A round starts each system on fresh data, fills it, runs its cases and stops it. Slow changes on the machine,
such as other processes or the disk's state, thus affect all systems alike. A sample counts only if no request
failed and the system stored what it acknowledged: see `check`.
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
    operations_per_request,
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


def run_round(
    number: int, plan: Sequence[tuple[System, Sequence[Case]]], directory: Path, seconds: int, log: Reporter
) -> list[Sample]:
    samples: list[Sample] = []
    for system, cases in plan:
        if cases:
            samples += run_system(number, system, cases, directory, seconds, log)
    return samples


def run_system(
    number: int, system: System, cases: Sequence[Case], directory: Path, seconds: int, log: Reporter
) -> list[Sample]:
    """A system that fails to start or crashes yields failed samples instead of ending the run."""
    samples: list[Sample] = []
    data_directory = Path(
        tempfile.mkdtemp(prefix=f"{system.name}-", dir=MEMORY_DIRECTORY if system.in_memory else directory)
    )
    try:
        system.start(data_directory)
        warm_up(system)
        filled = 0
        for case in sorted(cases, key=lambda item: item.value_bytes):
            if case.value_bytes != filled:
                filled = case.value_bytes
                fill(system, filled)
            samples.append(measure(number, system, case, seconds))
            log(format_sample(samples[-1]))
    except FAILURES as error:
        done = {sample.case for sample in samples}
        samples += [failed_sample(number, system, case, str(error)) for case in cases if case not in done]
        log(f"{system.name}: {error}")
    finally:
        system.stop()
        shutil.rmtree(data_directory, ignore_errors=True)
    return samples


def warm_up(system: System) -> None:
    system.store(0, value(0, "warm", WARM_UP.value_bytes))
    system.run(WARM_UP, "warm", WARM_UP_SECONDS)


def fill(system: System, size: int) -> None:
    """Writes every key, so that no read misses."""
    # The first write runs on this thread, because a process that it starts dies with its thread.
    system.store(0, value(0, "fill", size))
    if system.stores:
        system.store_all({number: value(number, "fill", size) for number in range(1, KEYS)})


def measure(number: int, system: System, case: Case, seconds: int) -> Sample:
    tag = f"{case.operation}{case.connections}r{number}"
    system.find_leader()
    writes, cpu, busy = system.writes_made(), system.cpu_seconds(), machine_busy_seconds()
    started = time.monotonic()
    load = system.run(case, tag, seconds)
    elapsed_s = time.monotonic() - started
    cpu, busy = system.cpu_seconds() - cpu, machine_busy_seconds() - busy
    operations = load.requests * operations_per_request(case)
    capacity = elapsed_s * (os.cpu_count() or 1)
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

    The load generators detect error statuses and broken connections. This also detects redirects (by the
    system's write count), responses without the value (by their size), and wrong values (by reading a few
    back).
    """
    if load.errors:
        return f"{load.errors} requests failed, {load.requests} succeeded"
    if not load.requests:
        return "no request got a response"
    if writes_before is not None and (expected := writes_expected(case, load.requests)):
        applied = (system.writes_made() or 0) - writes_before
        if applied < expected:
            return f"{expected} writes were acknowledged, {applied} were applied"
    reads = case.operation in ("get", "stale")
    if reads and load.bytes_per_response is not None and load.bytes_per_response < case.value_bytes:
        return f"a response has {load.bytes_per_response:.0f} bytes, but a value has {case.value_bytes}"
    for item in written(case, load.requests) if system.stores else ():
        actual, expected_value = system.fetch(item), value(item, tag, case.value_bytes)
        if actual != expected_value:
            return f"key {item} holds {str(actual)[:40]!r} and not {expected_value[:40]!r}"
    return ""


def failed_sample(number: int, system: System, case: Case, problem: str) -> Sample:
    return Sample(system.name, number, case, 0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0, 0.0, problem or "failed")


def format_sample(sample: Sample) -> str:
    if sample.problem:
        return f"{sample.round}  {sample.system:13} {sample.case!s:46} FAILED: {sample.problem}"
    return (
        f"{sample.round}  {sample.system:13} {sample.case!s:46} {sample.operations_per_second:>9,.0f}/s"
        f"  p50 {sample.p50_ms:7.2f} ms  p99 {sample.p99_ms:7.2f} ms"
        f"  neighbours {sample.neighbours_cpu_share:4.0%}"
    )


def sync_ms(directory: Path) -> tuple[float, float]:
    """Returns the median and p99 in ms of a 4 KiB append plus fdatasync, the floor for a durable write."""
    durations_ms: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(SYNC_PROBES):
            started = time.perf_counter()
            file.write(b"x" * 4096)
            sync_data(file.fileno())
            durations_ms.append((time.perf_counter() - started) * 1000)
    return median(durations_ms), quantiles(durations_ms, n=100)[-1]
