"""Gives each node its own network namespace, with links that can be cut in either direction. Needs root.

Each namespace has one address and is attached to a bridge in a hub namespace. An nftables set in the hub
holds the (source, destination) pairs whose packets are dropped:

    [raftkv-PID-K-n1: 10.77.0.1] ─┐
    [raftkv-PID-K-n2: 10.77.0.2] ─┼─ bridge in [raftkv-PID-K-hub: 10.77.0.254]     clients enter the hub
    [raftkv-PID-K-n3: 10.77.0.3] ─┘

Nothing is added to the machine's own namespace. Its firewall therefore does not apply (Docker sets FORWARD to
DROP), addresses cannot collide, and any number of networks can coexist. Packets are dropped silently, without
a reset. Clients in the hub can always reach every node.

The next run deletes the namespaces of a killed run, which it finds by the process id in their names.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import itertools
import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

NAMESPACES = Path("/run/netns")
SUBNET = "10.77.0"
HUB_ADDRESS = f"{SUBNET}.254"
COMMAND_TIMEOUT_SECONDS = 20.0  # ip and nft take milliseconds, or seconds if the machine is swapping
_CLONE_NEWNET = 0x40000000
_NAME = re.compile(r"raftkv-(\d+)-\d+-\w+")
_numbers = itertools.count(1)
_libc = ctypes.CDLL(None, use_errno=True)

_RULES = """
table bridge raftkv {
  set cut {
    type ipv4_addr . ipv4_addr
  }
  set lossy {
    type ipv4_addr . ipv4_addr
  }
  chain forward {
    type filter hook forward priority 0
    ip saddr . ip daddr @cut drop
    arp saddr ip . arp daddr ip @cut drop
    ip saddr . ip daddr @lossy numgen random mod 100 < LOSS_PERCENT drop
  }
}
"""

LOSS_PERCENT = 20  # of the packets on a lossy link; TCP still gets through

Link = tuple[str, str]  # (source, destination)


class NetworkFailed(Exception):
    """ip or nft failed. The message contains the command and its output."""


def unavailable() -> str | None:
    """Returns why namespaces can't be used on this machine, or None if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [command for command in ("ip", "nft", "nsenter") if shutil.which(command) is None]
    if missing:
        return f"not installed: {', '.join(missing)} (apt install iproute2 nftables util-linux)"
    try:
        Network([]).close()
    except NetworkFailed as error:
        return str(error)
    return None


class Network:
    """A fully connected network of `names`. Use it as a context manager, or `close` it."""

    def __init__(self, names: Sequence[str]) -> None:
        delete_stale()
        self.names = tuple(names)
        self._prefix = f"raftkv-{os.getpid()}-{next(_numbers)}"
        self.addresses = {name: f"{SUBNET}.{number}" for number, name in enumerate(names, start=1)}
        atexit.register(self.close)
        try:
            self._build()
        except NetworkFailed:
            self.close()
            raise

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def hub(self) -> str:
        return f"{self._prefix}-hub"

    def namespace(self, name: str) -> str:
        return f"{self._prefix}-{name}"

    def command_prefix(self, name: str) -> list[str]:
        """Returns a command prefix that runs a program in the node's namespace, without forking."""
        return ["nsenter", f"--net={NAMESPACES / self.namespace(name)}"]

    def cut(self, links: Collection[Link], *, lossy: Collection[Link] = ()) -> None:
        """Atomically replaces all cuts. `links` drop every packet, and `lossy` links drop one in five."""
        self._nft(self._set_to("cut", links) + self._set_to("lossy", lossy))

    def _set_to(self, name: str, links: Collection[Link]) -> str:
        pairs = [f"{self.addresses[source]} . {self.addresses[to]}" for source, to in sorted(links)]
        script = f"flush set bridge raftkv {name}\n"
        if pairs:
            script += f"add element bridge raftkv {name} {{ {', '.join(pairs)} }}\n"
        return script

    def heal(self) -> None:
        self.cut(())

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Moves the calling thread into the hub for the block. Threads started meanwhile inherit it.

        Only sockets created inside the block can reach the nodes.
        """
        with open("/proc/thread-self/ns/net", "rb") as home:
            with (NAMESPACES / self.hub).open("rb") as hub:
                _enter(hub.fileno())
            try:
                yield
            finally:
                _enter(home.fileno())

    def close(self) -> None:
        """Deletes the namespaces. One with a running process lives on, unnamed, until that process exits."""
        atexit.unregister(self.close)
        for name in (*self.names, "hub"):
            _delete(self.namespace(name))

    def _build(self) -> None:
        hub = self.hub
        _run(["ip", "netns", "add", hub])
        lines = ["link set lo up", "link add bridge type bridge", f"addr add {HUB_ADDRESS}/24 dev bridge"]
        lines.append("link set bridge up")
        for name in self.names:
            namespace = self.namespace(name)
            _run(["ip", "netns", "add", namespace])
            lines.append(f"link add {name} type veth peer name eth0 netns {namespace}")
            lines.append(f"link set {name} master bridge up")
        _run(["ip", "-n", hub, "-batch", "-"], "\n".join(lines))
        for name in self.names:
            lines = ["link set lo up", f"addr add {self.addresses[name]}/24 dev eth0", "link set eth0 up"]
            _run(["ip", "-n", self.namespace(name), "-batch", "-"], "\n".join(lines))
        self._nft(_RULES.replace("LOSS_PERCENT", str(LOSS_PERCENT)))

    def _nft(self, script: str) -> None:
        _run(["nsenter", f"--net={NAMESPACES / self.hub}", "nft", "-f", "-"], script)


def both_ways(left: Collection[str], right: Collection[str]) -> frozenset[Link]:
    """Returns the links to cut to partition two groups from each other."""
    return frozenset(pair for one in left for other in right for pair in ((one, other), (other, one)))


def delete_stale() -> None:
    """Deletes the namespaces of runs whose process has exited."""
    if not NAMESPACES.is_dir():
        return
    for path in NAMESPACES.iterdir():
        match = _NAME.fullmatch(path.name)
        if match and not Path("/proc", match[1]).exists():
            _delete(path.name)


def _delete(namespace: str) -> None:
    """Deletes a namespace, and tolerates a concurrent run that deleted it first."""
    if (NAMESPACES / namespace).exists():
        with contextlib.suppress(NetworkFailed):
            _run(["ip", "netns", "delete", namespace])


def _enter(handle: int) -> None:
    if _libc.setns(handle, _CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise NetworkFailed(f"setns: {os.strerror(number)}")


def _run(command: list[str], text: str = "") -> None:
    result = subprocess.run(
        command,
        input=text,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    )
    if result.returncode != 0:
        raise NetworkFailed(f"{' '.join(command)}: {result.stdout.strip()}\n{text}".strip())
