"""Tests for the node process and what it reports when it starts or fails to start."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from cluster.local import find_base_port, ports_of
from raftkv.config.limits import Limits
from raftkv.server import allocator, main
from raftkv.server.main import listening_urls
from raftkv.service import resources


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "log_format"), [("--api", "text"), ("--raft", "json"), ("--ops-listen", "text")]
)
def test_a_port_in_use_is_reported_with_its_flag(flag: str, log_format: str, tmp_path: Path) -> None:
    port, *free = ports_of(find_base_port(2), 2)
    with socket.create_server(("127.0.0.1", port)):
        ports = {"--api": free[0], "--raft": free[1], flag: port}
        addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        started = subprocess.run(
            [
                *(sys.executable, "-m", "raftkv", "serve", "--name", "n1", "--data-dir", str(tmp_path)),
                *("--member", "n1=127.0.0.1:1,http://127.0.0.1:2", "--log-format", log_format),
                *(word for pair in addresses.items() for word in pair),
            ],
            env={**os.environ, "RAFTKV_SECRET": "0123456789abcdef"},
            capture_output=True,
            text=True,
        )
    assert started.returncode == 2
    assert f"{flag} 127.0.0.1:{port}: can't listen there: Address already in use" in started.stderr
    assert "Traceback" not in started.stderr
    if log_format == "json":
        assert [json.loads(line)["node"] for line in started.stderr.splitlines()][-1] == "n1"


@pytest.mark.needs("glibc")
def test_large_buffers_reuse_memory_pages() -> None:
    """Otherwise each transaction of 4 MiB costs thousands of page faults."""
    program = """
import resource
from raftkv.server import allocator

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    body = bytes(4 << 20) + b"1"
    copies = [body + b"2", body + b"3"]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

allocator.configure()
print([faults() for _ in range(5)][-1])
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert int(result.stdout) < 100


@pytest.mark.needs("glibc")
@pytest.mark.parametrize(
    ("polls", "memory_is_low", "returned"),
    [(allocator.POLLS_PER_COUNT, False, True), (1, True, True), (1, False, False)],
)
@pytest.mark.slow
def test_freed_memory_is_returned_soon_or_at_once_if_needed(polls, memory_is_low, returned) -> None:
    program = f"""
from raftkv.server import allocator
from raftkv.service.resources import memory_resident

allocator.configure()
trimmer = allocator.Trimmer(lambda: {memory_is_low})
values = [b"v" * 20_000 + b"%d" % number for number in range(1_000)]
del values[:-1]
before = memory_resident()
for _ in range({polls}):
    trimmer.trim_if_due()
print((before - memory_resident()) // 10**6)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (int(result.stdout) > 16) == returned


@pytest.mark.needs("glibc")
@pytest.mark.slow
def test_a_small_node_shrinks_again_after_each_burst() -> None:
    """The second burst reuses the blocks of the first, so the heap's free bytes don't show it."""
    program = """
from raftkv.server import allocator
from raftkv.service.resources import memory_resident

allocator.configure()
trimmer, kept, before = allocator.Trimmer(lambda: False), [], memory_resident()
for burst in range(2):
    kept.append([b"v" * 20_000 + b"%d" % number for number in range(1_000)][-1])
    for _ in range(allocator.POLLS_PER_COUNT):
        trimmer.trim_if_due()
    assert memory_resident() - before < 4_000_000, burst
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("host", "port", "client_url", "expected"),
    [
        ("0.0.0.0", 8400, "http://n1.example:8400", "http://n1.example:8400"),
        ("0.0.0.0", 443, "https://n1.example", "https://n1.example"),
        ("127.0.0.1", 8400, "http://h:8410", "http://127.0.0.1:8400; clients are sent to http://h:8410"),
        ("::1", 8400, "http://h:8410", "http://[::1]:8400; clients are sent to http://h:8410"),
    ],
)
def test_ready_at_names_a_listening_port(host: str, port: int, client_url: str, expected: str) -> None:
    assert listening_urls(host, port, client_url) == expected


@pytest.mark.needs("linux")
@pytest.mark.slow
def test_a_fatal_error_stops_the_node_even_if_logging_fails() -> None:
    """The log may be on the full disk, or piped to a program that has exited."""
    program = """
import asyncio
from types import SimpleNamespace
from raftkv.errors import DiskFull
from raftkv.server.main import exit_at_once

async def main():
    config = SimpleNamespace(log_format="text", replace_lost=False)
    try:
        print("ready", flush=True)
    except OSError:
        pass
    asyncio.get_running_loop().call_soon(exit_at_once, config, DiskFull("full"))
    await asyncio.Event().wait()

asyncio.run(main())
"""
    with open("/dev/full", "w") as full:
        result = subprocess.run([sys.executable, "-c", program], stdout=full, stderr=full, timeout=60)
    assert result.returncode == 1


@pytest.mark.needs("glibc")
@pytest.mark.parametrize(
    ("available", "crowded_out", "expected"), [(0, 0, 2), (0, 1 << 30, 0), (1 << 30, 0, 0)]
)
def test_garbage_is_collected_when_a_nodes_own_memory_is_low_and_then_seldom(
    monkeypatch, available, crowded_out, expected
) -> None:
    reading = resources.Reading(memory_available=available, memory_crowded_out=crowded_out)
    monkeypatch.setattr(resources, "read", lambda *_, **__: reading)
    config, collections = SimpleNamespace(limits=Limits(), data_dir=None), []
    loop = SimpleNamespace(call_soon_threadsafe=collections.append)
    trimmer = allocator.Trimmer(
        lambda: main._memory_is_low(config), lambda: main._collect_garbage(config, loop)
    )
    for _ in range(allocator.POLLS_PER_COLLECTION + 1):
        trimmer.trim_if_due()
    assert len(collections) == expected
