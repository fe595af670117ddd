"""Starts the members that the tests ask for: `python -m …launcher SOCKET [ETCD]` runs raftkv, or that etcd.

A test connects, and sends one line of JSON with etcd's flags. It receives the member's process id, and then
its output. The member is killed when the connection closes.

The launcher imports raftkv once and forks, because the tests start more than a thousand nodes.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import json
import os
import select
import signal
import socket
import socketserver
import struct
import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import cryptography.x509  # noqa: F401 (the members inherit these two)

import raftkv.server.main  # noqa: F401
from cluster.commands.setup.etcd_config import etcd_config
from cluster.commands.setup.serve import serve

PR_SET_PDEATHSIG = 1
SECRET = "the secret of etcd's test suite"


class Launcher(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    max_children = request_queue_size = 1_000


class Member(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        request = json.loads(self.rfile.readline())
        if pid := os.fork():
            select.select([self.request, os.pidfd_open(pid)], [], [])  # until the test or the member ends
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            return
        try:
            self._become_member(request)
        except (Exception, SystemExit):  # noqa: BLE001 (the test shows it)
            traceback.print_exc()
        finally:
            os._exit(1)

    def _become_member(self, request: dict[str, Any]) -> None:
        test, _, _ = struct.unpack("3i", self.request.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        os.chdir(f"/proc/{test}/cwd")
        os.setsid()
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # in case the launcher is killed
        for stream in (sys.stdout, sys.stderr):
            os.dup2(self.request.fileno(), stream.fileno())
        print(os.getpid(), flush=True)
        if etcd := sys.argv[2:]:
            os.execv(etcd[0], etcd + request["flags"])
        _run_raftkv(request)


def _run_raftkv(request: dict[str, Any]) -> None:
    """Does what an operator would: runs `raftkv etcd-config`, follows its advice, and runs `raftkv serve`."""
    flags = dict(flag.split("=", 1) for flag in request["flags"])
    directory = Path(flags["--data-dir"])
    directory.mkdir(exist_ok=True)
    members, secret, config = (directory / name for name in ("members.json", "secret", "raftkv.toml"))
    members.write_text(json.dumps({"members": request["members"]}))
    secret.touch(mode=0o600)
    secret.write_text(SECRET)
    options = [f"--member-list={members}", f"--secret-file={secret}", f"--data-dir={directory / 'raftkv'}"]
    with config.open("w") as file, contextlib.redirect_stdout(file):
        etcd_config.main([*options, "--", *request["flags"]], standalone_mode=False)
    if flags["--force-new-cluster"] == "true":
        _recover(directory, flags)
    serve.main([f"--config={config}", *(["--join"] if request["joins"] else [])])


def _recover(directory: Path, flags: dict[str, str]) -> None:
    old = (directory / "raftkv").rename(directory / "old")
    peer = urlsplit(flags["--initial-advertise-peer-urls"]).netloc
    member = f"{flags['--name']}={peer},{flags['--advertise-client-urls']}"
    options = ["--unsafe", f"--from={old}", f"--data-dir={directory / 'raftkv'}", f"--member={member}"]
    options.append("--no-strict")  # etcd's --force-new-cluster checks nothing.
    subprocess.run([sys.executable, "-m", "raftkv", "cluster", "recover", *options], check=True)


if __name__ == "__main__":
    gc.freeze()
    with Launcher(sys.argv[1], Member) as launcher:
        print("listening", flush=True)
        launcher.serve_forever()
