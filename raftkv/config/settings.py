"""Declares a node's settings once, for flags, environment variables, TOML and the reference pages."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftkv.config.durations import Unit, format_duration, parse_duration
from raftkv.config.limits import LIMITS, Limit
from raftkv.model import Member
from raftkv.net.addresses import parse_address, parse_client_url, parse_name, parse_peer

ENVIRONMENT_PREFIX = "RAFTKV_"
SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4096
SECRETS_MAX = 8  # an unauthenticated peer's first message is checked against each
MEMBERS_MAX = 9  # quorums above five voters only cost latency; nine leaves room for learners


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting. `parse` takes a string, or a list of them if `repeated`, and raises ValueError. `default`
    is already parsed. `found` describes, for the documentation, a default that depends on the machine.
    """

    name: str
    parse: Callable[[Any], Any]
    allowed: str
    example: str
    help: str
    default: Any = None
    required: bool = False
    repeated: bool = False
    switch: bool = False  # the flag takes no value
    found: str = ""

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def environment(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def default_text(self) -> str:
        """The default as a user would write it."""
        if self.default in (None, ()):
            return self.found or "none"
        if isinstance(self.default, bool):
            return str(self.default).lower()
        if isinstance(self.default, tuple):
            host, port = self.default
            return f"{host}:{port}"
        if isinstance(self.default, float) and self.default >= 86_400:
            return f"{self.default / 86_400:g}d"
        written_so = not self.repeated and self.parse(self.example) == self.default
        return self.example if written_so else str(self.default).removesuffix(".0")


# --- parsers: text to value, or ValueError --------------------------------------------------------------

_SIZE = re.compile(r"(\d+)\s*(B|KiB|MiB|GiB)?")
_HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,252})")
_ORIGIN = re.compile(r"https?://([a-z0-9.-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?")
_AUDIENCE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:/-]{0,254}", re.ASCII)
_SIZE_UNITS = {None: 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def parse_member(text: str) -> Member:
    """Parses `NAME=RAFT_HOST:PORT,URL`."""
    name, equals, rest = text.partition("=")
    peer, comma, url = rest.partition(",")
    if not equals or not comma:
        raise ValueError("not of the form NAME=RAFT_HOST:PORT,http://API_HOST:PORT")
    parse_name(name.strip())
    return Member(name=name.strip(), peer=parse_peer(peer.strip()), client_url=parse_client_url(url.strip()))


def parse_members(texts: Sequence[str]) -> tuple[Member, ...]:
    members = sorted((parse_member(text) for text in texts), key=lambda member: member.name)
    for what in ("name", "peer", "client_url"):
        seen: set[str] = set()
        for member in members:
            value = getattr(member, what)
            if value in seen:
                raise ValueError(f"{value} is given twice")
            seen.add(value)
    if len(members) > MEMBERS_MAX:
        raise ValueError(f"{len(members)} members")
    return tuple(members)


def parse_hosts(texts: Sequence[str]) -> tuple[str, ...]:
    for text in texts:
        if not _HOST_NAME.fullmatch(text):
            raise ValueError(f"{text!r} is not a host name")
    return tuple(texts)


def parse_origins(texts: Sequence[str]) -> tuple[str, ...]:
    """Parses origins in the form that browsers send."""
    for text in texts:
        if not _ORIGIN.fullmatch(text):
            raise ValueError(f"{text!r} is not an origin: http:// or https://, a host, and a port if needed")
    return tuple(texts)


def parse_issuers(texts: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Parses each `ISSUER` or `ISSUER=KEYS` into the issuer and the location of its keys, or ""."""
    found = []
    for text in texts:
        issuer, _, keys = text.partition("=")
        if not issuer.startswith("https://"):
            raise ValueError(f"{issuer!r} is not an https:// URL")
        if keys and not keys.startswith(("https://", "/")):
            raise ValueError(f"{keys!r} is neither an https:// URL nor an absolute path")
        found.append((issuer, keys))
    return tuple(found)


def parse_audience(text: str) -> str:
    if not _AUDIENCE.fullmatch(text):
        raise ValueError("not the name of an audience")
    return text


def parse_store(text: str) -> str:
    parts = urlsplit(text)
    if parts.scheme == "file":
        if parts.netloc or not parts.path.startswith("/"):
            raise ValueError("a file:// URL needs an absolute path after three slashes")
        return text
    if parts.scheme == "rados":
        if not parts.netloc:
            raise ValueError("a rados:// URL needs a pool: rados://POOL/NAMESPACE")
        return text
    if parts.scheme == "s3":
        if not parts.netloc:
            raise ValueError("an s3:// URL needs a bucket: s3://BUCKET/PREFIX")
        return text
    raise ValueError("not a store's URL")


def parse_switch(text: str) -> bool:
    if text not in ("true", "false"):
        raise ValueError("neither true nor false")
    return text == "true"


def parse_collector(text: str) -> str:
    """Parses `http(s)://HOST[:PORT][/PATH]`."""
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
        raise ValueError(f"{text!r} is not an http:// or https:// URL with a host")
    return text


def one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in words:
            raise ValueError("not one of " + ", ".join(words))
        return text

    return parse


def integer(least: int, most: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not re.fullmatch(r"\d{1,18}", text) or not least <= int(text) <= most:
            raise ValueError(f"not a whole number from {least} to {most}")
        return int(text)

    return parse


def size_bytes(least: int, most: int) -> Callable[[str], int]:
    """Returns a parser of sizes in bytes, such as 1048576, 1024KiB or 1MiB."""

    def parse(text: str) -> int:
        match = _SIZE.fullmatch(text)
        size = int(match[1]) * _SIZE_UNITS[match[2]] if match and len(match[1]) <= 18 else -1
        if not least <= size <= most:
            raise ValueError(f"not a size from {least} to {most} bytes")
        return size

    return parse


def duration(least_s: float, most_s: float, *, or_never: bool = True) -> Callable[[str], float]:
    """Returns a parser of durations, in seconds. `or_never` also allows 0."""

    def parse(text: str) -> float:
        seconds = parse_duration(text)
        if not (least_s <= seconds <= most_s or (or_never and seconds == 0)):
            allowed = f"a time from {least_s:g} s to {most_s:g} s"
            raise ValueError(f"neither 0 nor {allowed}" if or_never else f"not {allowed}")
        return seconds

    return parse


def _setting_of_duration(name: str, default: int, least: int, most: int, help: str) -> Setting:
    """Declares a duration in whole milliseconds or whole seconds, whichever unit the name has."""
    unit: Unit = "ms" if "ms" in name.split("_") else "s"
    allowed = f"{format_duration(least, unit)} to {format_duration(most, unit)}"

    def parse(text: str) -> int:
        value = parse_duration(text, unit)
        if not least <= value <= most:
            raise ValueError(f"not a duration from {allowed}")
        if not value.is_integer():
            raise ValueError(f"not a whole number of {'milliseconds' if unit == 'ms' else 'seconds'}")
        return int(value)

    return Setting(name, parse, allowed, format_duration(default, unit), help, default)


def _setting_of_integer(name: str, default: int, least: int, most: int, help: str) -> Setting:
    return Setting(name, integer(least, most), f"{least} to {most}", str(default), help, default)


def _setting_of_file(name: str, example: str, help: str) -> Setting:
    return Setting(name, Path, "a file in PEM", example, help)


def _setting_of_size(name: str, default: int, least: int, most: int, help: str) -> Setting:
    allowed = f"{_size_text(least)} to {_size_text(most)}"
    return Setting(name, size_bytes(least, most), allowed, _size_text(default), help, default)


def _size_text(size: int) -> str:
    for unit in ("GiB", "MiB", "KiB"):
        if size >= _SIZE_UNITS[unit] and size % _SIZE_UNITS[unit] == 0:
            return f"{size // _SIZE_UNITS[unit]}{unit}"
    return str(size)


def _setting_of_limit(limit: Limit) -> Setting:
    setting = {"bytes": _setting_of_size, "seconds": _setting_of_duration}.get(
        limit.unit, _setting_of_integer
    )
    return setting(limit.name, limit.default, limit.least, limit.most, limit.help)


# --- the table -----------------------------------------------------------------------------------------

SETTINGS: tuple[Setting, ...] = (
    Setting(
        "name",
        parse_name,
        "1 to 63 of A-Z a-z 0-9 _ . -, a letter or digit first",
        "n1",
        "This node's name, as in the list of members.",
        required=True,
    ),
    Setting(
        "data_dir",
        Path,
        "a directory on a local disk, this node's alone",
        "/var/lib/raftkv",
        "Directory of the journal, the node's identity and its own snapshots.",
        required=True,
    ),
    Setting(
        "api",
        parse_address,
        "HOST:PORT; :PORT is every IPv4 address, [::]:PORT every address",
        "0.0.0.0:8400",
        "Address to listen on for clients.",
        ("127.0.0.1", 8400),
    ),
    Setting(
        "raft",
        parse_address,
        "HOST:PORT; :PORT is every IPv4 address, [::]:PORT every address",
        "0.0.0.0:8401",
        "Address to listen on for the other members.",
        ("127.0.0.1", 8401),
    ),
    Setting(
        "ops_listen",
        parse_address,
        "HOST:PORT; :PORT is every IPv4 address, [::]:PORT every address",
        "0.0.0.0:8402",
        "One more address, for health checks and metrics alone, always in plain HTTP.",
    ),
    Setting(
        "workers",
        integer(0, 64),
        "0 to 64",
        "4",
        "Processes that serve clients, so that the node's own has more time for consensus. Each takes some "
        "50 MiB of memory. Linux only. By default there is one less than there are cores, at most four, and "
        "none on one or two cores.",
        found="by cores",
    ),
    Setting(
        "allow_host",
        parse_hosts,
        "a host name",
        "kv.example.com",
        "A name by which browsers reach this node, such as that of a load balancer. Needed only without "
        "tokens and TLS, for names with a dot. Can be repeated.",
        (),
        repeated=True,
    ),
    Setting(
        "allow_origin",
        parse_origins,
        "an origin",
        "https://app.example.com",
        "Web pages of this origin may use this node from a browser. Can be repeated.",
        (),
        repeated=True,
    ),
    Setting(
        "member",
        parse_members,
        f"NAME=RAFT_HOST:PORT,http://API_HOST:PORT, 1 to {MEMBERS_MAX} of them, no name or address twice",
        "n1=10.0.0.1:8401,http://10.0.0.1:8400",
        "A founding member of the cluster. Repeat it for each member, this node too; the same list on "
        "every node.",
        required=True,
        repeated=True,
    ),
    Setting(
        "join",
        parse_switch,
        "true or false",
        "true",
        "Join an existing cluster: wait to be added (`raftkv member add`) instead of founding a new one.",
        False,
        switch=True,
    ),
    Setting(
        "replace_lost",
        parse_switch,
        "true or false",
        "true",
        "If this disk is empty but the cluster knows the node: replace the lost member by this one and "
        "exit; the next start joins as a learner. Use it only where an empty disk means that the old one "
        "is gone for good. With tokens, --bootstrap-token-file must hold an administrator's. By default "
        "the node reports this and exits.",
        False,
        switch=True,
    ),
    Setting(
        "secret_file",
        Path,
        f"a file that only this user can read, with {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes a line",
        "/etc/raftkv/secret",
        "File with the cluster's secret, the same on every member. Or set RAFTKV_SECRET. To replace it, put "
        "the new secret into the first line, before the old one. Lines that begin with # are comments. The "
        "node reads the file again when it changes.",
    ),
    Setting(
        "auth",
        one_of("tokens", "off"),
        "tokens or off",
        "tokens",
        "Whether clients need a token. The same on every node.",
        "off",
    ),
    Setting(
        "bootstrap_token_file",
        Path,
        "a file with a token that only this user can read",
        "/etc/raftkv/bootstrap-token",
        "File with the first administrator's token, for a cluster that has no tokens yet. `raftkv token "
        "generate` makes one. Or set RAFTKV_BOOTSTRAP_TOKEN.",
    ),
    Setting(
        "issuer",
        parse_issuers,
        "an https:// URL, or URL=KEYS with a file or another URL",
        "https://kubernetes.default.svc.cluster.local",
        "Accept tokens that this OpenID Connect provider has signed, such as those of Kubernetes service "
        "accounts. KEYS is the place of its public keys; by default the provider says where they are. Can be "
        "repeated.",
        (),
        repeated=True,
    ),
    Setting(
        "issuer_audience",
        parse_audience,
        "1 to 255 of A-Z a-z 0-9 _ . : / -, a letter or digit first",
        "raftkv",
        "What the tokens of an --issuer must name as their audience.",
        "raftkv",
    ),
    _setting_of_file(
        "issuer_ca",
        "/etc/raftkv/issuer-ca.pem",
        "CA of the --issuer's URLs. By default those that the system trusts.",
    ),
    Setting(
        "issuer_token_file",
        Path,
        "a file with a token",
        "/var/run/secrets/kubernetes.io/serviceaccount/token",
        "What to show at the first --issuer's URLs, if they ask for a token.",
    ),
    Setting(
        "audit_file",
        Path,
        "a file",
        "/var/log/raftkv/audit.log",
        "Write the audit log to this file too, besides the log.",
    ),
    Setting(
        "audit",
        one_of("admin", "writes", "all"),
        "admin, writes or all",
        "writes",
        "What the audit log records: administrators' actions and refused requests; also writes, with their "
        "keys; or reads as well.",
        "admin",
    ),
    Setting(
        "audit_key_file",
        Path,
        "a file that only this user can read",
        "/etc/raftkv/audit-key",
        "File with a secret. Record the HMAC-SHA256 of each key under it, instead of the key.",
    ),
    Setting(
        "audit_required",
        parse_switch,
        "true or false",
        "true",
        "Refuse requests that must be recorded while the audit file can't be written. By default they go "
        "unrecorded.",
        False,
        switch=True,
    ),
    Setting(
        "snapshots",
        parse_store,
        "file:///ABSOLUTE/PATH, s3://BUCKET/PREFIX or rados://POOL/NAMESPACE",
        "rados://raftkv/prod",
        "Store for backups, the same on every member. Each node keeps its own snapshots in any case.",
    ),
    Setting(
        "values_in_store",
        parse_switch,
        "true or false",
        "true",
        "Keep large and cold values in the store of --snapshots, with memory as their cache. The store then "
        "holds their only copy.",
        False,
        switch=True,
    ),
    Setting(
        "route",
        one_of("forward", "redirect"),
        "forward or redirect",
        "redirect",
        "What a follower does with a write: forward it to the leader, or redirect the client there. The "
        "header Raftkv-Route overrides it for one request.",
        "forward",
    ),
    Setting(
        "drain_seconds",
        duration(0.1, 60.0),
        "0, or 100ms to 60s",
        "5s",
        "After SIGTERM, keep serving for this long while /readyz says 503, so that load balancers notice.",
        0.0,
    ),
    _setting_of_file(
        "tls_cert",
        "/etc/raftkv/node.pem",
        "Certificate chain of the API port, which then accepts only TLS. It is loaded again when it changes.",
    ),
    _setting_of_file("tls_key", "/etc/raftkv/node.key", "Private key of --tls-cert, not encrypted."),
    _setting_of_file(
        "tls_client_ca",
        "/etc/raftkv/client-ca.pem",
        "Require client certificates signed by this CA.",
    ),
    _setting_of_file(
        "tls_ca",
        "/etc/raftkv/ca.pem",
        "CA of the other nodes' API certificates. By default --peer-tls-ca and the CAs that the system "
        "trusts.",
    ),
    _setting_of_file(
        "peer_tls_cert",
        "/etc/raftkv/node.pem",
        "Certificate of this member on the raft port, for the DNS name NAME.raftkv or NAME. On all "
        "members or on none.",
    ),
    _setting_of_file(
        "peer_tls_key", "/etc/raftkv/node.key", "Private key of --peer-tls-cert, not encrypted."
    ),
    _setting_of_file(
        "peer_tls_ca", "/etc/raftkv/ca.pem", "CA of all members' certificates on the raft port."
    ),
    _setting_of_duration(
        "election_timeout_ms_min",
        500,
        30,
        600_000,
        "A follower that hears no leader starts an election after a random time between this …",
    ),
    _setting_of_duration("election_timeout_ms_max", 1000, 31, 600_000, "… and this."),
    _setting_of_duration(
        "heartbeat_ms",
        100,
        10,
        60_000,
        "Time between the leader's heartbeats.",
    ),
    Setting(
        "read_lease",
        parse_switch,
        "true or false",
        "true",
        "Let the leader answer reads without asking a majority each time. Reads are then linearizable only "
        "if clocks run evenly: see the guarantees. The same on every node.",
        False,
        switch=True,
    ),
    _setting_of_integer(
        "snapshot_entries_max",
        100_000,
        10,
        1_000_000_000,
        "Take a snapshot and compact the journal after this many log entries …",
    ),
    _setting_of_size(
        "snapshot_log_bytes_max",
        64 << 20,
        64 << 10,
        1 << 40,
        "… or after this many bytes, whichever comes first. If the data is n times as large as this, "
        "snapshots are n times as rare, and the extra log stays on disk only.",
    ),
    _setting_of_duration(
        "snapshot_interval_seconds",
        600,
        0,
        31_536_000,
        "Publish a snapshot to the store at this interval, if enough was written. 0: publish only the "
        "snapshots that compaction takes.",
    ),
    _setting_of_duration(
        "snapshot_spacing_seconds",
        60,
        0,
        86_400,
        "Publish at most one of compaction's snapshots in this time.",
    ),
    Setting(
        "archive_interval",
        duration(0.1, 3600.0),
        "0, or 100ms to 60m",
        "1s",
        "Send the committed log to the store at this interval. 0: send snapshots only.",
        1.0,
    ),
    _setting_of_size(
        "archive_backlog_bytes_max",
        256 << 20,
        0,
        1 << 40,
        "How much of the log to keep for a store that is away, or a member that is behind. Beyond it, "
        "moments before the next snapshot can't be restored, and the member needs a snapshot.",
    ),
    Setting(
        "backup_window",
        duration(1.0, 3_153_600_000.0, or_never=False),
        "1s to 36500d",
        "30d",
        "How far back every moment can be restored. Older backups are removed, except pinned snapshots.",
        7 * 86_400.0,
    ),
    Setting(
        "backup_key_file",
        Path,
        "a file of keys that only this user can read: 64 hex digits a line",
        "/etc/raftkv/backup-keys",
        "Encrypt and authenticate backups with the first key in this file. The others only decrypt. `raftkv "
        "backup new-key` makes a key. Or set RAFTKV_BACKUP_KEY.",
    ),
    Setting(
        "encrypt_data_dir",
        parse_switch,
        "true or false",
        "true",
        "Encrypt the journal and the snapshots in --data-dir with the first key in --backup-key-file. Each "
        "start brings the whole directory to this state, if it has the keys to read it.",
        False,
        switch=True,
    ),
    Setting(
        "drill_interval",
        duration(1.0, 31_536_000.0),
        "0, or 1s to 365d",
        "24h",
        "Restore the backup for practice at this interval, and raise an alarm if that fails. 0: never.",
        0.0,
    ),
    Setting(
        "ceph_conf",
        Path,
        "a file",
        "/etc/ceph/ceph.conf",
        "Ceph's configuration, where the store's URL has no ?conf=. By default /etc/ceph/ceph.conf.",
    ),
    Setting(
        "ceph_keyring",
        Path,
        "a file",
        "/etc/ceph/ceph.client.raftkv.keyring",
        "Ceph's keyring, where the URL has no ?keyring=. By default the one that Ceph's configuration names.",
    ),
    Setting(
        "ceph_user",
        parse_name,
        "1 to 63 of A-Z a-z 0-9 _ . -, a letter or digit first",
        "raftkv",
        "Ceph's user without `client.`, where the URL has no ?user=.",
        "raftkv",
    ),
    Setting(
        "log_format", one_of("text", "json"), "text or json", "json", "Format of the log on stderr.", "text"
    ),
    Setting(
        "log_level",
        one_of("debug", "info", "warning", "error"),
        "debug, info, warning or error",
        "debug",
        "Lowest level that is logged.",
        "info",
    ),
    _setting_of_duration(
        "slow_request_ms",
        1000,
        0,
        3_600_000,
        "Log requests that take this long or longer, except streams. 0: none.",
    ),
    Setting(
        "otlp_endpoint",
        parse_collector,
        "http:// or https:// and a host",
        "http://127.0.0.1:4318",
        "Send a span of each request to this OpenTelemetry collector over OTLP/HTTP. Needs raftkv[otel].",
    ),
)
LIMIT_SETTINGS = tuple(map(_setting_of_limit, LIMITS))
SETTINGS += LIMIT_SETTINGS
SETTING_BY_NAME = {setting.name: setting for setting in SETTINGS}
