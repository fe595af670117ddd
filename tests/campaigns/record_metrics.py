"""Records the metrics of real nodes during various incidents, for tests/unit/cluster/test_alerts.py.

    python -m tests.campaigns.record_metrics              every situation below; needs root and gcc
    python -m tests.campaigns.record_metrics outage …     only these

Nodes are scraped once per second, and the recording is stretched to an interval of INTERVAL_SECONDS, so 30
seconds of recording represent 15 minutes. Ages are stretched by the same factor. A file holds the series that
the alert rules use, one per line, in promtool's notation: `5 7x3 _` is 5, then 7 four times, then a gap.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from cluster.local import find_base_port
from raftkv.client import ClientError, SyncClient
from tests.support.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
RECORDINGS = ROOT / "tests" / "unit" / "recordings"
INTERVAL_SECONDS = 30
QUIET = 10  # scrapes before the incident
DISK_BYTES = 700 << 20
WRITES_PER_SECOND = 20
RULES = (ROOT / "cluster" / "monitoring" / "alerts.yml").read_text()
# Event loop lag is left out, because it reflects other load on the recording machine.
NAMES = set(re.findall(r"\braftkv_\w+", RULES)) - {"raftkv_loop_late_seconds_bucket"}
AGES = re.compile(r"_(age|lag)_seconds$")
SLOW_SYNC = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    static int (*real)(int);
    if (!real) real = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    if (access(getenv("SLOW_WHILE"), F_OK) == 0) usleep(200000);
    return real(fd);
}
/* Without io_setup the node syncs by fdatasync alone: see raftkv/storage/journal/kernel_sync.py. */
long syscall(long number, ...) {
    static long (*real)(long, ...);
    long given[6];
    va_list list;
    if (number == SYS_io_setup) { errno = ENOSYS; return -1; }
    if (!real) real = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");
    va_start(list, number);
    for (int at = 0; at < 6; at++) given[at] = va_arg(list, long);
    va_end(list);
    return real(number, given[0], given[1], given[2], given[3], given[4], given[5]);
}
"""


class Nodes:
    """Three nodes with a small disk each, a backup store, and a client that writes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = directory / "store"
        self.slow = directory / "slow"
        self._mounts: list[Path] = []
        self.series: dict[str, list[float | None]] = {}
        self.scrapes = 0
        for path in [self.store, *(directory / f"n{number}" for number in (1, 2, 3))]:
            path.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", path], check=True)
            self._mounts.append(path)
        source, library = directory / "slow.c", directory / "slow.so"
        source.write_text(SLOW_SYNC)
        subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.cluster = LocalCluster(
            directory,
            base_port=find_base_port(3),
            extra_args=("--snapshots", f"file://{self.store}"),
            env={"LD_PRELOAD": str(library), "SLOW_WHILE": str(self.slow)},
        )
        self._ended = threading.Event()
        self._writer = threading.Thread(target=self._write)

    def start(self) -> None:
        self.cluster.start_all()
        self.cluster.wait_ready(timeout_s=120)
        with SyncClient(self.cluster.api_urls()) as client:
            client.create_snapshot()
        self._writer.start()

    def close(self) -> None:
        self._ended.set()
        if self._writer.is_alive():
            self._writer.join()
        self.cluster.close()
        for path in self._mounts:
            subprocess.run(["umount", "--lazy", path], check=True)

    def _write(self) -> None:
        with SyncClient(self.cluster.api_urls(), timeout_s=2) as client:
            number = 0
            while not self._ended.wait(1 / WRITES_PER_SECOND):
                number += 1
                with contextlib.suppress(ClientError):
                    client.put(f"app/{number % 100}", b"x" * 100)

    def watch(self, scrapes: int) -> None:
        """Scrapes the nodes once per second."""
        for _ in range(scrapes):
            began = time.monotonic()
            self._scrape()
            time.sleep(max(0.0, 1 - (time.monotonic() - began)))

    def watch_until_ready(self, name: str) -> None:
        while not self.cluster.ready(name):
            assert self.cluster.alive(name), self.cluster.last_log_lines(name)
            self.watch(1)

    def _scrape(self) -> None:
        for name in self.cluster.names:
            status, body = self.cluster.get(name, "/metrics") if self.cluster.alive(name) else (0, b"")
            samples = {f'up{{instance="{name}:8402",job="raftkv"}}': float(status == 200)}
            for family in text_string_to_metric_families(body.decode()) if status == 200 else ():
                for sample in family.samples:
                    if (
                        sample.name not in NAMES
                        or sample.labels.get("route", "/v1/kv/{key}") != "/v1/kv/{key}"
                    ):
                        continue
                    labels = {**sample.labels, "instance": f"{name}:8402", "job": "raftkv"}
                    text = ",".join(f'{key}="{value}"' for key, value in sorted(labels.items()))
                    stretched = INTERVAL_SECONDS if AGES.search(sample.name) else 1
                    samples[f"{sample.name}{{{text}}}"] = sample.value * stretched
            for series, value in samples.items():
                values = self.series.setdefault(series, [])
                values += [None] * (self.scrapes - len(values))
                values.append(value)
        self.scrapes += 1

    def text(self) -> str:
        lines = []
        for series, values in sorted(self.series.items()):
            values += [None] * (self.scrapes - len(values))
            lines.append(f"{series} {' '.join(notation(values))}\n")
        return "".join(lines)

    # --- incidents ---------------------------------------------------------------------------------

    @property
    def leader(self) -> str:
        return self.cluster.wait_leader()

    def fill(self, disk: Path) -> None:
        """Fills the disk, leaving 30 MB free."""
        free = int(subprocess.check_output(["df", "--output=avail", "-B1", disk], text=True).split()[1])
        with (disk / "filler").open("wb") as file:
            for _ in range((free - (30 << 20)) >> 20):
                file.write(bytes(1 << 20))


def notation(values: list[float | None]) -> Iterator[str]:
    """Formats values for promtool. A series that is missing from a scrape is marked stale, as in
    Prometheus."""
    texts: list[str] = []
    for value in values:
        if value is None:
            texts.append("_" if not texts or texts[-1] in ("_", "stale") else "stale")
        else:  # four digits of a gauge are enough
            texts.append(f"{value:.0f}" if value % 1 == 0 and value < 1e6 else f"{value:.4g}")
    for text, group in itertools.groupby(texts):
        count = len(list(group))
        yield text if count == 1 else f"{text}x{count - (text != '_')}"


def outage(nodes: Nodes) -> None:
    nodes.cluster.kill_all()
    nodes.watch(20)


def lost_quorum(nodes: Nodes) -> None:
    for name in nodes.cluster.names[1:]:
        nodes.cluster.kill(name)
    nodes.watch(20)


def member_away(nodes: Nodes) -> None:
    nodes.cluster.kill(nodes.leader)
    nodes.watch(50)


def rolling_restart(nodes: Nodes) -> None:
    """Restarts each node once the previous one is ready, like a chart upgrade."""
    for name in reversed(nodes.cluster.names):
        nodes.cluster.stop(name)
        nodes.watch(2)
        nodes.cluster.start(name)
        nodes.watch_until_ready(name)
        nodes.watch(2)
    nodes.watch(20)


def drain(nodes: Nodes) -> None:
    """Simulates moving a pod to another machine, which takes six minutes plus the node's startup."""
    leader = nodes.leader
    nodes.cluster.stop(leader)
    nodes.watch(12)
    nodes.cluster.start(leader)
    nodes.watch_until_ready(leader)
    nodes.watch(10)


def full_disk(nodes: Nodes) -> None:
    nodes.fill(nodes.cluster.node_dir(nodes.leader))
    nodes.watch(12)


def slow_disk(nodes: Nodes) -> None:
    nodes.slow.touch()
    nodes.watch(40)


def stale_backup(nodes: Nodes) -> None:
    nodes.fill(nodes.store)
    with (nodes.store / "more").open("wb") as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 16))
            file.flush()
    nodes.watch(40)


SITUATIONS: dict[str, Callable[[Nodes], None]] = {
    situation.__name__: situation
    for situation in (
        *(outage, lost_quorum, member_away, rolling_restart),
        *(drain, full_disk, slow_disk, stale_backup),
    )
}


def main(names: list[str]) -> None:
    RECORDINGS.mkdir(exist_ok=True)
    for name in names or SITUATIONS:
        with tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as directory:
            with contextlib.closing(Nodes(Path(directory))) as nodes:
                nodes.start()
                nodes.watch(QUIET)
                SITUATIONS[name](nodes)
            (RECORDINGS / f"{name}.txt").write_text(nodes.text())
        print(f"{name}: {nodes.scrapes} scrapes, {len(nodes.series)} series", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
