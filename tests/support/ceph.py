"""A real Ceph cluster on loopback, with one monitor and one OSD, run by `scripts/ceph-dev.sh`.

It starts on first use, stops at the end of the test run, and keeps all its state in one directory.
"""

from __future__ import annotations

import json
import mmap
import os
import re
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from cluster.certificate_authority import Authority
from cluster.local import find_base_port
from raftkv.backup.buckets.rados import Location, RadosBucket, load_binding
from raftkv.errors import StoreUnavailable
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).parents[2] / "scripts" / "ceph-dev.sh"


class Ceph:
    def __init__(self, directory: Path, address: str = "127.0.0.1") -> None:
        self.address = address
        self.cleanup = ExitStack()
        self._monitor = "a"
        self.directory = directory
        self.conf = directory / "client.conf"
        self.keyring = directory / "client.keyring"

    def run(self, *arguments: str) -> str:
        """Runs `scripts/ceph-dev.sh` and returns its stdout."""
        environment = {**os.environ, "CEPH_DIR": str(self.directory), "CEPH_OSD_SIZE": str(4 << 30)}
        environment["CEPH_ADDRESS"] = self.address
        result = subprocess.run([str(SCRIPT), *arguments], env=environment, capture_output=True, text=True)
        assert result.returncode == 0, f"ceph-dev.sh {arguments}: {result.stdout}{result.stderr}"
        return result.stdout

    def start(self) -> None:
        """Starts Ceph and writes a typical client configuration, without the script's client settings."""
        self.run("start")
        lines = (self.directory / "ceph.conf").read_text().splitlines(keepends=True)
        self.conf.write_text("".join(line for line in lines if not line.startswith("objecter")))

    def resume_osd(self) -> None:
        """Resumes the paused OSD, and restarts it if a placement group stays stuck."""
        self.run("resume-osd")
        bucket = RadosBucket(self.new_location())
        try:
            bucket.write((f"in any group {number}", b"") for number in range(100))
        except StoreUnavailable:
            self.run("kill-osd")
            self.run("start-osd")
        finally:
            bucket.close()

    def admin(self, *arguments: str) -> str:
        return self.run("ceph", *arguments)

    @property
    def endpoints(self) -> str:
        """The monitor, as Rook lists it."""
        (address,) = re.findall(r"mon host = \[v2:(.*)\]", (self.directory / "ceph.conf").read_text())
        return f"{self._monitor}={address}"

    def replace_monitor(self) -> None:
        """Adds a monitor on another port, and removes the only other one. `conf` still names the first."""
        old, new, home = self._monitor, chr(ord(self._monitor) + 1), self.directory
        address, conf = f"[v2:{self.address}:{find_base_port(1)}]", home / "ceph.conf"
        files = (
            f"--{name}={home}/{new}.{name}" for name in ("mon-data", "log-file", "pid-file", "admin-socket")
        )
        command = ["ceph-mon", "--conf", conf, "--id", new, *files]
        self.admin("mon", "getmap", "-o", str(home / "map"))
        subprocess.run(["monmaptool", "--addv", new, address, home / "map"], check=True)
        subprocess.run(
            [*command, "--mkfs", "--monmap", home / "map", "--keyring", home / "keyring"], check=True
        )
        self.cleanup.callback(self.cleanup.enter_context(subprocess.Popen([*command, "-f"])).kill)
        wait_until(lambda: new in json.loads(self.admin("quorum_status"))["quorum_names"])
        conf.write_text(re.sub(r"mon host = .*", f"mon host = {address}", conf.read_text()))
        self.admin("mon", "rm", old)  # It then exits.
        self._monitor = new

    def damage(self, data: bytes) -> None:
        """Overwrites the start of these random bytes wherever the OSD's disk has them, underneath Ceph."""
        self.run("kill-osd")
        with (self.directory / "osd" / "block").open("r+b") as file, mmap.mmap(file.fileno(), 0) as disk:
            end, damaged = 0, 0
            with suppress(OSError):  # The file is sparse, and this is raised after its last data.
                while True:
                    start = os.lseek(file.fileno(), end, os.SEEK_DATA)
                    end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
                    while (start := disk.find(data[:64], start, end)) >= 0:
                        disk[start : start + 8] = bytes(8)
                        damaged += 1
        assert damaged
        self.run("start-osd")

    def new_location(self) -> Location:
        """Returns an empty namespace."""
        return Location("raftkv", f"test{secrets.token_hex(6)}", str(self.conf), str(self.keyring))

    def url(self, location: Location) -> str:
        return f"{location.url}?conf={location.conf}&keyring={location.keyring}&user={location.user}"

    def user(self, name: str, osd_caps: str) -> Path:
        """Creates a user and returns the path of its keyring."""
        keyring = self.directory / f"{name}.keyring"
        keyring.write_text(
            self.admin("auth", "get-or-create", f"client.{name}", "mon", "allow r", "osd", osd_caps)
        )
        return keyring

    def create_erasure_coded_pool(self, name: str) -> None:
        """Creates a pool that works on one OSD: one data chunk, and one coding chunk that may be missing."""
        self.admin("osd", "erasure-code-profile", "set", name, "plugin=shec", "k=1", "m=1", "c=1")
        self.admin("osd", "crush", "rule", "create-erasure", name, name)
        binary, text = str(self.directory / "crush.bin"), self.directory / "crush.txt"
        self.admin("osd", "getcrushmap", "-o", binary)
        subprocess.run(["crushtool", "-d", binary, "-o", text], check=True)
        text.write_text(
            text.read_text().replace("min_size 3", "min_size 1").replace("0 type host", "0 type osd")
        )
        subprocess.run(["crushtool", "-c", text, "-o", binary], check=True)
        self.admin("osd", "setcrushmap", "-i", binary)
        self.admin("osd", "pool", "create", name, "1", "1", "erasure", name, name)
        self.admin("osd", "pool", "set", name, "min_size", "1")

    @contextmanager
    def s3_gateway(self) -> Iterator[dict[str, str]]:
        """Runs radosgw, and yields the environment with which AWS tools reach it over TLS."""
        authority, ca = Authority.generate(), self.directory / "gateway-ca.pem"
        has_run = ca.exists()
        ca.write_bytes(authority.pair.certificate)
        certificate, key = authority.node("gateway").write(self.directory, f"gateway-{secrets.token_hex(4)}")
        port = find_base_port(1)
        options = [
            *("--conf", str(self.directory / "ceph.conf"), "--name", "client.admin"),
            *("--osd-pool-default-pg-num=1", "--osd-pool-default-pgp-num=1", "--rgw-num-control-oids=1"),
            *("--rgw-gc-max-objs=1", "--rgw-lc-max-objs=1", "--rgw-data-log-num-shards=1"),
        ]
        user = ["user", "create", "--uid=test", "--display-name=test", "--access-key=test", "--secret=secret"]
        if not has_run:
            subprocess.run(["radosgw-admin", *options, *user], check=True, stdout=subprocess.DEVNULL)
        frontend = f"beast ssl_endpoint=127.0.0.1:{port} ssl_certificate={certificate} ssl_private_key={key}"
        serve = ["radosgw", "-f", f"--rgw-frontends={frontend}", "--rgw-thread-pool-size=8"]
        files = [f"--log-file={self.directory}/log/gateway.log", f"--rgw-data={self.directory}/run"]
        with subprocess.Popen([*serve, *files, *options]) as gateway:

            def is_listening() -> bool:
                assert gateway.poll() is None, "radosgw has exited"
                with socket.socket() as probe:
                    return probe.connect_ex(("127.0.0.1", port)) == 0

            try:
                wait_until(is_listening)
                yield {
                    "AWS_ENDPOINT_URL": f"https://127.0.0.1:{port}",
                    "AWS_CA_BUNDLE": str(ca),
                    "AWS_ACCESS_KEY_ID": "test",
                    "AWS_SECRET_ACCESS_KEY": "secret",
                    "AWS_DEFAULT_REGION": "us-east-1",
                    "AWS_CONFIG_FILE": os.devnull,
                    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
                    "AWS_EC2_METADATA_DISABLED": "true",
                }
            finally:
                gateway.kill()

    def object_names(self, location: Location) -> set[str]:
        """Lists the objects. This is reliable only because the daemons are up and nothing is writing."""
        bucket = RadosBucket(location)
        try:
            with bucket._io() as io:
                return {entry.key for entry in io.list_objects()}
        finally:
            bucket.close()


@pytest.fixture(scope="session")
def ceph() -> Iterator[Ceph]:
    with running_ceph() as cluster:
        yield cluster


@contextmanager
def running_ceph(address: str = "127.0.0.1") -> Iterator[Ceph]:
    load_binding()
    # The path must be short, because it holds admin sockets, whose paths are limited to 107 bytes.
    directory = Path(tempfile.mkdtemp(prefix="raftkv-ceph-", dir="/tmp")) / "c"
    cluster = Ceph(directory, address)
    try:
        cluster.start()
        yield cluster
    finally:
        with cluster.cleanup:
            cluster.run("reset")
        shutil.rmtree(directory.parent, ignore_errors=True)
