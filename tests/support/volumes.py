"""Small real file systems, and clusters whose data directories are on them.

Each volume is mounted in a mount namespace of its own, which a waiting shell keeps alive. Other processes
reach it through that shell's `/proc/PID/root`. So no mount outlives the test, even if that is killed.
"""

from __future__ import annotations

import itertools
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster

MIB = 1 << 20


class Volume:
    """`kind` is "tmpfs" or "ext4". A test that uses it has the marker `needs("mounts")`."""

    def __init__(self, mount_point: Path, size_mib: int, *, kind: str = "tmpfs", inodes: int = 4096) -> None:
        mount_point.mkdir()
        self._mount_point = mount_point
        source = f"-t tmpfs -o size={size_mib}m,nr_inodes={inodes} tmpfs"
        if kind == "ext4":
            image = mount_point.with_suffix(".img")
            options = ("-q", "-m0", "-b4096", f"-N{inodes}")
            subprocess.run(["mkfs.ext4", *options, image, f"{size_mib}m"], check=True, capture_output=True)
            source = f"-o loop {image}"
        self._shell = subprocess.Popen(
            ["unshare", "-m" if os.geteuid() == 0 else "-rm", "sh"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.path = Path(f"/proc/{self._shell.pid}/root{mount_point}")
        self._numbers = itertools.count()
        if not self._run(f"mount {source} {mount_point}"):
            self.close()
            pytest.fail(f"this user may not mount {kind}")

    def _run(self, command: str) -> bool:
        with suppress(BrokenPipeError):
            print(f"{command}; echo $?", file=self._shell.stdin, flush=True)
        return self._shell.stdout.readline() == "0\n"

    def enlarge(self, size_mib: int) -> None:
        assert self._run(f"mount -o remount,size={size_mib}m {self._mount_point}")

    def fill(self, *, leave_bytes: int = 0) -> None:
        """Takes the free space, as another program would."""
        with (self.path / f"foreign-{next(self._numbers)}").open("wb", buffering=0) as file:
            stats = os.statvfs(self.path)
            with suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, max(1, stats.f_bavail * stats.f_frsize - leave_bytes))
            file.seek(0, os.SEEK_END)
            with suppress(OSError):
                while not leave_bytes:
                    file.write(bytes(4096))

    def use_up_inodes(self) -> None:
        with suppress(OSError):
            while True:
                (self.path / f"foreign-{next(self._numbers)}").touch()

    def delete_foreign_files(self) -> None:
        for path in self.path.glob("foreign-*"):
            path.unlink()

    def close(self) -> None:
        self._shell.communicate()


class ClusterOnVolumes(LocalCluster):
    volumes: dict[str, Volume]

    def node_dir(self, name: str) -> Path:
        return self.volumes[name].path / "data"

    def log_path(self, name: str) -> Path:
        return self.data_dir / f"{name}.log"


@contextmanager
def cluster_on_volumes(
    directory: Path, sizes_mib: Sequence[int], *flags: str, kind: str = "tmpfs", inodes: int = 4096
) -> Iterator[ClusterOnVolumes]:
    """Yields a cluster that is ready, with a node for each size."""
    with ExitStack() as stack:
        volumes = {}
        for number, size_mib in enumerate(sizes_mib, 1):
            volumes[f"n{number}"] = Volume(directory / f"volume{number}", size_mib, kind=kind, inodes=inodes)
            stack.callback(volumes[f"n{number}"].close)
        nodes = len(volumes)
        cluster = ClusterOnVolumes(directory, nodes=nodes, base_port=find_base_port(nodes), extra_args=flags)
        cluster.volumes = volumes
        stack.enter_context(cluster)
        cluster.start_all()
        cluster.wait_ready()
        yield cluster
