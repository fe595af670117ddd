"""The load generators: wrk for HTTP, and Go programs, built on first use, for other protocols.

Each runs for a given time, on one core where that is configurable, and reports its request count, latencies
and own CPU time.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from loadtest.bench.processes import die_with_parent
from loadtest.bench.requests import Case, pack

HERE = Path(__file__).resolve().parent
GO_SYSTEM_PATHS = Path("/usr/share/gocode")
OVERRUN_SECONDS = 30  # after which a load generator is killed
GRPC_CONNECTIONS = 16
BUILD_SECONDS_MAX = 600


class LoadFailed(Exception):
    """The load generator itself failed, which says nothing about the server."""


@dataclass(frozen=True, slots=True)
class Load:
    """A load generator's results. `errors` counts every failure that it can detect."""

    requests: int
    errors: int
    seconds: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    client_cpu_seconds: float
    bytes_per_response: float | None = None  # headers and body; None if not reported


def parse(document: Mapping[str, float], client_cpu_seconds: float) -> Load:
    """Parses the JSON that wrk.lua and the Go programs print as their last line."""
    failures = ("errors", "connect", "read", "write", "status", "timeout")
    requests = int(document["requests"])
    return Load(
        requests=requests,
        errors=int(sum(document.get(name, 0) for name in failures)),
        seconds=document["duration_us"] / 1e6,
        p50_ms=document["p50_us"] / 1e3,
        p99_ms=document["p99_us"] / 1e3,
        max_ms=document["max_us"] / 1e3,
        client_cpu_seconds=client_cpu_seconds,
        bytes_per_response=document["bytes"] / requests if "bytes" in document and requests else None,
    )


def wrk(base_url: str, requests: Sequence[bytes], case: Case, seconds: int) -> Load:
    """Runs wrk on one thread, which sends over 100,000 requests per second and leaves a core to the
    servers."""
    with tempfile.NamedTemporaryFile(prefix="raftkv-wrk-") as file:
        file.write(pack(requests))
        file.flush()
        command = [
            *("wrk", "-t1", f"-c{case.connections}", f"-d{seconds}s", "--timeout", "10s"),
            *("-s", str(HERE / "wrk.lua"), base_url, "--", file.name),
        ]
        return measured(command, seconds)


def go_client(program: Path, endpoint: str, case: Case, tag: str, seconds: int) -> Load:
    command = [
        *(str(program), "-endpoint", endpoint, "-clients", str(case.connections)),
        *("-seconds", str(seconds), "-operation", case.operation),
        *("-value-bytes", str(case.value_bytes), "-tag", tag),
    ]
    if program.name == "etcd":
        command += ["-conns", str(GRPC_CONNECTIONS)]
    return measured(command, seconds)


def measured(command: Sequence[str], seconds: int) -> Load:
    return parse(*output(command, seconds))


def output(command: Sequence[str], seconds: int) -> tuple[dict[str, float], float]:
    """Runs the command, and returns the JSON of its last line and its CPU seconds."""
    before = os.times()
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, preexec_fn=die_with_parent(os.getpid())
    )
    try:
        stdout, _ = process.communicate(timeout=seconds + OVERRUN_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise LoadFailed(f"{command[0]} overran its duration by {OVERRUN_SECONDS} s") from error
    finally:
        if process.poll() is None:
            process.kill()
            process.communicate()
    after = os.times()
    cpu = after.children_user + after.children_system - before.children_user - before.children_system
    lines = stdout.decode(errors="replace").strip().splitlines()
    if process.returncode != 0 or not lines or not lines[-1].startswith("{"):
        raise LoadFailed(f"{command[0]} exited with {process.returncode}:\n" + "\n".join(lines[-10:]))
    return json.loads(lines[-1]), cpu


# --- the Go programs -------------------------------------------------------------------------------------


def go_tool() -> str | None:
    return shutil.which("go") or next(
        (str(path) for path in sorted(Path("/usr/lib").glob("go-*/bin/go"), reverse=True)), None
    )


def build(name: str, programs: Path) -> None:
    """Builds go/<name> into `programs` unless it is up to date. Needs the network if it has a go.mod, and
    Debian's packages otherwise. Raises LoadFailed with the compiler's output."""
    source, target = HERE / "go" / name / "main.go", programs / name
    if target.exists() and target.stat().st_mtime > max(
        file.stat().st_mtime for file in source.parent.iterdir()
    ):
        return
    go = go_tool()
    if go is None:
        raise LoadFailed("no Go compiler: apt-get install golang-go")
    with tempfile.TemporaryDirectory(prefix="raftkv-go-") as scratch:
        package = Path(scratch) / "src" / name
        package.mkdir(parents=True)
        shutil.copytree(source.parent, package, dirs_exist_ok=True)
        programs.mkdir(parents=True, exist_ok=True)
        environment = {**os.environ, "GOCACHE": str(programs.absolute() / "cache"), "GOFLAGS": ""}
        if not (package / "go.mod").exists():
            environment |= {"GO111MODULE": "off", "GOPATH": f"{scratch}:{GO_SYSTEM_PATHS}"}
        started = time.monotonic()
        result = subprocess.run(
            [go, "build", "-o", str(target.absolute()), "."],
            cwd=package,
            env=environment,
            capture_output=True,
            text=True,
            timeout=BUILD_SECONDS_MAX,
            check=False,
        )
        if result.returncode != 0:
            raise LoadFailed(
                f"building {source} failed after {time.monotonic() - started:.0f} s:\n{result.stderr}"
            )
