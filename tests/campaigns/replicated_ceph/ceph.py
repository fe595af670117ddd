"""A Ceph cluster on loopback with three monitors, a manager, and OSDs that each count as a host.

Its pool has size 3 and min_size 2. Failure detection keeps Ceph's defaults, and clients get the output of
`generate-minimal-conf`, as in the manual.
"""

from __future__ import annotations

import errno
import json
import os
import signal
import subprocess
import uuid
from pathlib import Path
from typing import Any

from cluster.local import find_base_port
from raftkv.backup.buckets.rados import load_binding
from tests.support.waiting import HANG_S, wait_until

POOL, NAMESPACE = "raftkv", "prod"
MONITORS = ("mon.a", "mon.b", "mon.c")
CONF = """\
[global]
fsid = {fsid}
mon host = {monitors}
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr1 = false
keyring = {root}/keyring
run dir = {root}
crash dir = {root}
log file = {root}/$name.log
log to stderr = false
auth allow insecure global id reclaim = false
osd pool default size = 3
osd pool default min size = 2
osd pool default pg autoscale mode = off
[mon]
mon data = {root}/$name
mon cluster log file = {root}/cluster.log
mon data avail crit = 1
mgr initial modules =
[mgr]
mgr data = {root}/$name
[osd]
osd data = {root}/$name
crush location = root=default host=host$id
bluestore block size = 4294967296
bluestore cache autotune = false
bluestore cache size = 67108864
osd op num shards = 1
osd mclock skip benchmark = true
"""


class ReplicatedCeph:
    """Daemons have Ceph's names, such as `osd.0`."""

    def __init__(self, root: Path) -> None:
        self.osds: list[str] = []
        self._root = root
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        # The manager embeds the system's Python, and must not find a virtual environment's.
        self._environment = {"PATH": os.defpath, "CEPH_CONF": str(root / "ceph.conf")}
        self._admin: Any = None

    def create(self) -> None:
        self._root.mkdir()
        self._create_monitors()
        options = {"rados_mon_op_timeout": "30"}
        self._admin = load_binding().Rados(conffile=self._environment["CEPH_CONF"], conf=options)
        self._admin.connect()
        self._register("mgr.x", "mon", "allow profile mgr", "osd", "allow *")
        self.start("mgr.x")
        for _ in range(3):
            self.add_osd()
        (self._root / "client.conf").write_text(self.command("config generate-minimal-conf"))
        self.command("osd pool create", pool=POOL, pg_num=16)
        self.command("osd pool application enable", pool=POOL, app="raftkv")
        self.wait_clean()

    def _create_monitors(self) -> None:
        root, fsid = self._root, uuid.uuid4()
        keyring, monmap = root / "keyring", root / "monmap"
        addresses = {name.removeprefix("mon."): f"[v2:127.0.0.1:{find_base_port(1)}]" for name in MONITORS}
        (root / "ceph.conf").write_text(
            CONF.format(root=root, fsid=fsid, monitors=",".join(addresses.values()))
        )
        caps = [word for kind in ("mon", "osd", "mgr") for word in ("--cap", kind, "allow *")]
        self.run("ceph-authtool", "-C", keyring, "--gen-key", "-n", "mon.", "--cap", "mon", "allow *")
        self.run("ceph-authtool", keyring, "--gen-key", "-n", "client.admin", *caps)
        members = [word for pair in addresses.items() for word in ("--addv", *pair)]
        self.run("monmaptool", "--create", "--fsid", fsid, *members, monmap)
        for name in addresses:
            self.run("ceph-mon", "-i", name, "--mkfs", "--monmap", monmap, "--keyring", keyring)
        self.start(*MONITORS)

    def _register(self, name: str, *caps: str) -> None:
        (self._root / name).mkdir()
        with (self._root / "keyring").open("a") as keyring:
            keyring.write(self.command("auth get-or-create", entity=name, caps=caps))

    def add_osd(self) -> None:
        number, identity = len(self.osds), str(uuid.uuid4())
        self.osds.append(name := f"osd.{number}")
        self.command("osd create", uuid=identity)
        self._register(name, "mon", "allow profile osd", "mgr", "allow profile osd", "osd", "allow *")
        self.run("ceph-osd", "-i", number, "--mkfs", "--no-mon-config", "--osd-uuid", identity)
        self.start(name)

    def authorize(self, user: str, access: str, *, whole_pool: bool = False) -> str:
        """Creates a user and replaces its keyring. Returns the store's URL for that user."""
        scope = f"pool={POOL}" if whole_pool else f"pool={POOL} namespace={NAMESPACE}"
        caps = ["mon", "allow r", "osd", f"allow {access} {scope}"]
        new = self._root / "new.keyring"
        new.touch(0o600)
        new.write_text(self.command("auth get-or-create", entity=f"client.{user}", caps=caps))
        keyring = new.replace(self._root / f"{user}.keyring")
        return f"rados://{POOL}/{NAMESPACE}?conf={self._root}/client.conf&keyring={keyring}&user={user}"

    def run(self, *command: object) -> str:
        words = list(map(str, command))
        result = subprocess.run(words, env=self._environment, capture_output=True, text=True, timeout=HANG_S)
        assert result.returncode == 0, f"{words}: {result.stderr}"
        return result.stdout

    def command(self, prefix: str, **arguments: object) -> str:
        """Waits for a quorum, and runs a command. That takes far less CPU time than the `ceph` program."""

        def send() -> tuple[int, bytes, str] | None:
            code, output, error = self._admin.mon_command(json.dumps({"prefix": prefix, **arguments}), b"")
            return None if code == -errno.ETIMEDOUT else (code, output, error)

        code, output, error = wait_until(send, "the monitors don't respond")
        assert code == 0, f"{prefix}: {error}"
        return output.decode()

    def query(self, prefix: str, **arguments: object) -> Any:
        return json.loads(self.command(prefix, format="json", **arguments))

    def osds_of(self, name: str) -> list[str]:
        """Returns the OSDs that serve an object, the primary first."""
        placement = self.query("osd map", pool=POOL, object=name, nspace=NAMESPACE)
        return [f"osd.{number}" for number in placement["acting"]]

    def wait_up(self, count: int) -> None:
        wait_until(lambda: self.query("osd stat")["num_up_osds"] == count, f"expected {count} OSDs to be up")

    def wait_clean(self) -> None:
        def is_clean() -> bool:
            states = [each["state_name"] for each in self.query("status")["pgmap"].get("pgs_by_state", ())]
            return states == ["active+clean"]

        self.wait_up(len(self.osds))
        wait_until(is_clean, "Ceph has not recovered")

    def start(self, *names: str) -> None:
        for name in names:
            kind, identity = name.split(".")
            with (self._root / f"{name}.out").open("ab") as log:
                command = [f"ceph-{kind}", "-f", "-i", identity]
                self._daemons[name] = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)

    def kill(self, *names: str) -> None:
        """Like a crash: the ports refuse connections, so Ceph notices immediately."""
        for name in names:
            with self._daemons.pop(name) as daemon:
                daemon.kill()

    def freeze(self, *names: str) -> None:
        """Like a power failure: nothing responds, so Ceph notices only after its heartbeat grace."""
        for name in names:
            self._daemons[name].send_signal(signal.SIGSTOP)

    def close(self) -> None:
        self.kill(*self._daemons)
        if self._admin is not None:
            self._admin.shutdown()
