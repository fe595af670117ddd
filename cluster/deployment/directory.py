"""The directory that `raftkv init` writes. Only its owner can read it.

    cluster.json        the hosts and options, for adding a member later
    ca.pem, ca.key      the CA. Its key never leaves this directory
    admin-token         the first administrator's token
    secret              the cluster's secret
    NAME/               everything that one host needs; `install.sh` copies it there

A folder is built under another name and then renamed, so an interrupted run leaves no partial one.
"""

from __future__ import annotations

import re
import secrets
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path

import msgspec

from cluster.certificate_authority import LOCAL_HOSTS, Authority
from cluster.deployment import templates
from cluster.private_files import replace_private, write_private
from raftkv.access.secret import new_token
from raftkv.model import Member
from raftkv.net.addresses import parse_name
from raftkv.system.text_files import read_text

PLAN_FILE = "cluster.json"
CERTIFICATE_DAYS = 730  # Apple's systems reject server certificates that last over 825 days

_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"


class Plan(msgspec.Struct, frozen=True):
    """`hosts` maps each member's name to its host. The Raft port follows the API `port`."""

    hosts: dict[str, str]
    port: int
    snapshots: str | None = None
    aliases: tuple[str, ...] = ()

    def member(self, name: str) -> Member:
        host = self.hosts[name]
        host = f"[{host}]" if ":" in host else host
        return Member(name, f"{host}:{self.port + 1}", f"https://{host}:{self.port}")

    @property
    def members(self) -> list[Member]:
        return [self.member(name) for name in self.hosts]

    def with_host(self, text: str) -> tuple[Plan, str]:
        """Returns the plan with `[NAME=]HOST` in it, and that member's name. Raises ValueError."""
        name, _, host = text.rpartition("=")
        host = parse_host(host)
        known = next((name for name, member_host in self.hosts.items() if member_host == host), "")
        name = parse_name(name) if name else known or _default_name(host, self.hosts)
        if known not in ("", name) or self.hosts.get(name, host) != host:
            raise ValueError(f"{known or name} is already the member at {self.hosts[known or name]}")
        return msgspec.structs.replace(self, hosts={**self.hosts, name: host}), name


def parse_host(text: str) -> str:
    """Returns a DNS name or an IP address in the form that a certificate needs. Raises ValueError."""
    try:
        address = ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        host = text.rstrip(".").lower().encode("idna").decode()
        if (
            len(host) > 253
            or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", host)
            or host.split(".")[-1].isdigit()
        ):
            raise ValueError("give a host name or an IP address, without a scheme, user or port") from None
        return host
    if address.is_unspecified or "%" in text:
        raise ValueError("other machines can't connect to this address")
    return str(address)


def _default_name(host: str, taken: Collection[str]) -> str:
    """Returns the first label of a DNS name, or else the first free name of n1, n2 and so on."""
    label = host.partition(".")[0]
    if label[0].isalpha() and ":" not in label and label not in taken:
        return label
    return next(name for number in range(1, len(taken) + 2) if (name := f"n{number}") not in taken)


class ClusterDirectory:
    """All methods may raise OSError, and ValueError for a file that can't be parsed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca_file = path / "ca.pem"
        self.token_file = path / "admin-token"

    def create(self, plan: Plan) -> None:
        """Generates a new cluster. The directory must be empty or missing."""
        with _atomic_directory(self.path) as path:
            building = ClusterDirectory(path)
            Authority.generate(f"raftkv CA {secrets.token_hex(4)}").pair.write(path, "ca")
            write_private(building.token_file, f"{new_token()[1]}\n".encode())
            write_private(path / "secret", f"{secrets.token_hex(32)}\n".encode())
            building.save_plan(plan)
            for name in plan.hosts:
                building.write_host(plan, name, plan.members, joins=False)

    def plan(self) -> Plan:
        try:
            return msgspec.json.decode(read_text(self.path / PLAN_FILE), type=Plan)
        except msgspec.MsgspecError as error:
            raise ValueError(f"{PLAN_FILE}: {error}") from error

    def save_plan(self, plan: Plan) -> None:
        replace_private(self.path / PLAN_FILE, msgspec.json.format(msgspec.json.encode(plan)) + b"\n")

    def write_host(self, plan: Plan, name: str, members: Sequence[Member], *, joins: bool) -> None:
        """Writes a new folder. A member that `joins` doesn't get the administrator's token."""
        host = plan.hosts[name]
        files = {
            "raftkv.toml": templates.configuration(
                name, host, plan.port, members, plan.snapshots, joins=joins
            ),
            "raftkv.service": templates.unit(plan.snapshots),
            "install.sh": templates.install_script(host),
        }
        if not joins:
            files["bootstrap-token"] = read_text(self.token_file)
        with _atomic_directory(self.path / name) as folder:
            for file, text in files.items():
                write_private(folder / file, text.encode())
            (folder / "install.sh").chmod(0o700)
            self._write_credentials(plan, name, folder)

    def renew(self, plan: Plan) -> list[str]:
        """Issues new certificates, and copies the current CA and secret. Returns the folders' names."""
        names = [name for name in plan.hosts if (self.path / name).is_dir()]
        for name in names:
            self._write_credentials(plan, name, self.path / name)
        return names

    def _write_credentials(self, plan: Plan, name: str, folder: Path) -> None:
        authority = Authority.read(self.ca_file, self.path / "ca.key")
        pair = authority.node(name, (plan.hosts[name], *plan.aliases, *LOCAL_HOSTS), days=CERTIFICATE_DAYS)
        replace_private(folder / "node.key", pair.key)
        replace_private(folder / "node.pem", pair.certificate)
        for file in ("ca.pem", "secret"):
            replace_private(folder / file, (self.path / file).read_bytes())


@contextmanager
def _atomic_directory(path: Path) -> Iterator[Path]:
    """Yields a private directory that is renamed to `path` if the block succeeds."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".raftkv-init-") as temporary:
        building = Path(temporary, "new")
        building.mkdir(mode=0o700)
        yield building
        building.rename(path)
