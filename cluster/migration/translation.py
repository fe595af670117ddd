"""Translates the settings of one etcd member into those of `raftkv serve`. PURE.

Each step takes the settings that it understands. What is left has no equivalent, and is reported. If leaving
a setting out would weaken security, it is a **risk**, and the caller must not use the result unless the
operator has accepted it.

etcd has lists of URLs, each with its own scheme. A raftkv node has one address for members, and TLS on all of
its client addresses or on none. Where a list doesn't fit that, the URLs that are dropped are reported.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, urlsplit

from cluster.migration.etcd_settings import EtcdSettings
from raftkv.access.secret import BCRYPT_COST
from raftkv.config.limits import Limits, transaction_pause_ms
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.net.addresses import is_loopback
from raftkv.system.etcd_directory import SUFFIX

# etcd's defaults.
CLIENT_URL: Final = "http://localhost:2379"
PEER_URL: Final = "http://localhost:2380"
STREAMS_MAX: Final = "4294967295"
QUOTA_BYTES: Final = 2 << 30
ELECTION_TIMEOUT_MS: Final = "1000"
AUTH_TOKEN_TTL: Final = "300"

NO_GENERATED_CERTIFICATES = (
    "raftkv does not generate its certificates. Create some, for example with `raftkv init`"
)

_USE_DEFAULT: Final = "0"  # In a numeric setting of etcd, 0 selects the default.

# Settings whose value means the same under another name.
_RENAMED: Final = {
    "heartbeat-interval": "heartbeat_ms",
    "max-txn-ops": "transaction_operations_max",
    "quota-backend-bytes": "quota_bytes",
    "snapshot-count": "snapshot_entries_max",
    "warning-unary-request-duration": "slow_request_ms",
    "watch-progress-notify-interval": "watch_progress_interval",
}
_LOG_LEVELS: Final = {"warn": "warning", "panic": "error", "fatal": "error"}

OFF: Final = ("", "false", "f", "0")  # the values of a setting that is turned off, in lower case


_REVOKED = "raftkv reads no revocation list, so revoked certificates would work again. Replace the CA"
_ALLOWED = "raftkv accepts every client certificate of the CA. Use a CA that has signed only the allowed ones"
_PEERS = "raftkv checks a member's certificate against its name or host, and not against this list"
# Protections of etcd that raftkv lacks.
_RISKS: Final = {
    "auto-tls": NO_GENERATED_CERTIFICATES,
    "cert-allowed-hostname": _ALLOWED,
    "cipher-suites": "raftkv offers the default cipher suites of Python's OpenSSL",
    "client-cert-allowed-hostname": _ALLOWED,
    "client-crl-file": _REVOKED,
    "peer-auto-tls": NO_GENERATED_CERTIFICATES,
    "peer-cert-allowed-cn": _PEERS,
    "peer-cert-allowed-hostname": _PEERS,
    "peer-crl-file": _REVOKED,
}
# A setting that this module doesn't know may be a newer protection.
_MAY_PROTECT: Final = re.compile(r"tls|cert|crl|auth|cipher|allow|(^|-)(ca|key)-")
# Settings that are safe to leave out, and what takes their place.
_REMARKS: Final = {
    "client-cert-file": "raftkv never calls its own API port",
    "client-key-file": "raftkv never calls its own API port",
    "enable-v2": "raftkv has only the v3 API",
    "force-new-cluster": "to continue with one member's data, run `raftkv cluster recover`",
    "initial-cluster-token": "clusters are isolated by the cluster secret and cluster ID",
    "max-concurrent-streams": "each stream counts toward connections_max",
    "peer-skip-client-san-verification": "a member's certificate must have its name or its host",
    "self-signed-cert-validity": "raftkv does not generate its certificates",
    "tls-max-version": "raftkv also offers TLS 1.3",
}


def translate(etcd: EtcdSettings, member_list: str | None = None) -> Translation:
    """Returns raftkv's settings, and what was left out. Raises ValueError.

    `member_list` is the output of `etcdctl member list -w json`. If it is None, the members are those of
    `initial-cluster`.
    """
    draft = Draft(etcd)
    own_peer = _translate_cluster(draft, member_list)
    _translate_client_port(draft)
    _translate_peer_port(draft, own_peer)
    _translate_metrics_port(draft)
    _translate_sign_ins(draft)
    _translate_allow_lists(draft)
    _translate_compaction(draft)
    _translate_tuning(draft)
    _report_remaining(draft)
    return draft.result


def _translate_sign_ins(draft: Draft) -> None:
    kind, *options = draft.take("auth-token", "simple").split(",")
    ttl = draft.take("auth-token-ttl", AUTH_TOKEN_TTL)
    if kind == "jwt":
        ttl = next((entry.removeprefix("ttl=") for entry in options if entry.startswith("ttl=")), "5m")
        draft.result.left_out["auth-token"] = "raftkv tokens are valid on every node, but are not JWTs"
    else:
        draft.result.warnings.append(
            "unlike in etcd, using a token does not extend it. If a client never signs in again, as "
            "python-etcd3 doesn't, remove sign_in_ttl"
        )
    # Leaving out a lifetime weakens security, so one that raftkv rejects is a risk.
    if not draft.set("auth-token-ttl", "sign_in_ttl", AUTH_TOKEN_TTL if ttl == "0" else ttl):
        draft.result.risks["auth-token-ttl"] = draft.result.left_out.pop("auth-token-ttl")
    if parse_number("bcrypt-cost", draft.take("bcrypt-cost", "0")) > BCRYPT_COST:
        draft.result.risks["bcrypt-cost"] = f"raftkv hashes new passwords with a cost of {BCRYPT_COST}"


def _translate_allow_lists(draft: Draft) -> None:
    for etcd_flag, key in (("cors", "allow_origin"), ("host-whitelist", "allow_host")):
        entries = [entry.strip() for entry in draft.take(etcd_flag).split(",") if entry.strip()]
        if "*" in entries:
            draft.result.left_out[etcd_flag] = f"raftkv allows only what is named in {key}"
        elif entries:
            draft.set(etcd_flag, key, entries)


def _translate_compaction(draft: Draft) -> None:
    mode, retention = draft.take("auto-compaction-mode"), draft.take("auto-compaction-retention", "0")
    if retention == "0":
        return
    if mode == "revision":
        # `history_changes_max` would keep less, since one revision can have any number of changes.
        draft.result.left_out["auto-compaction-retention"] = (
            "raftkv counts no revisions: it drops the oldest ones when history_bytes_max is reached"
        )
    else:  # A plain number is in hours.
        duration = f"{retention}h" if retention.isdigit() else retention
        draft.set("auto-compaction-retention", "history_seconds_max", duration)


def _report_remaining(draft: Draft) -> None:
    for name, value in draft.remaining.items():
        is_on = value.lower() not in OFF
        may_protect = name in _RISKS or (name not in _REMARKS and _MAY_PROTECT.search(name))
        if not may_protect:
            draft.result.left_out[name] = _REMARKS.get(name, "raftkv has no equivalent")
        elif is_on:
            draft.result.risks[name] = _RISKS.get(name, "this setting is unknown, and may affect security")


class _MemberUrls(NamedTuple):
    peer: SplitResult
    client: SplitResult


def _translate_cluster(draft: Draft, member_list: str | None) -> SplitResult:
    """Sets the name, the directory and the members. Returns the URL at which the others dial this member."""
    name = draft.settings["name"] = draft.take("name", "default")
    draft.settings["data_dir"] = draft.take("data-dir", f"{name}.etcd").rstrip("/") + SUFFIX
    own_peer = _parse_urls(draft.take("initial-advertise-peer-urls", PEER_URL))[0]
    client = _best_client_url(draft.take("advertise-client-urls", CLIENT_URL).split(","))
    initial = draft.take("initial-cluster")
    joins = draft.take("initial-cluster-state") == "existing"
    if member_list is not None:
        members = _listed_members(member_list)
    elif _uses_discovery(draft):
        raise ValueError("etcd finds its members by discovery, so specify them with --member-list")
    else:
        members = _initial_members(initial or f"{name}={own_peer.geturl()}", own_peer, client)
        draft.result.warnings.append(
            f"the members are those of initial-cluster: {', '.join(members)}. If some were added later, as "
            "kubeadm does, specify --member-list, because every node needs the same list"
        )
        if joins:
            draft.settings["join"] = True
    if name not in members:
        raise ValueError(f"the member {name} is not among the members: {', '.join(members)}")
    draft.settings["member"] = [
        f"{member}={peer.netloc},{url.geturl()}" for member, (peer, url) in sorted(members.items())
    ]
    return members[name].peer


def _uses_discovery(draft: Draft) -> bool:
    return any(name.startswith("discovery") and "fallback" not in name for name in draft.remaining)


def _initial_members(initial: str, own_peer: SplitResult, client: SplitResult) -> dict[str, _MemberUrls]:
    """Parses `initial-cluster`, which has only peer URLs. `own_peer` and `client` are this member's URLs.

    The other members are assumed to serve clients with the same scheme and port, on the host of their
    peer URL. That is plausible only if this member does so, and if no two members share a host.
    """
    peers: dict[str, SplitResult] = {}
    for entry in initial.split(","):
        name, _, url = entry.strip().partition("=")
        peers.setdefault(name, _parse_urls(url)[0])
    if len(peers) == 1:
        return {name: _MemberUrls(peer, client) for name, peer in peers.items()}
    hosts = {peer.hostname for peer in peers.values()}
    if client.hostname != own_peer.hostname or len(hosts) < len(peers):
        raise ValueError(
            "the other members' client URLs can't be inferred, so specify them with --member-list"
        )
    return {name: _MemberUrls(peer, _on_host_of(peer, client)) for name, peer in peers.items()}


def _translate_client_port(draft: Draft) -> None:
    urls = _take_listen_urls(draft, "listen-client-urls", CLIENT_URL)
    urls += _take_listen_urls(draft, "listen-client-http-urls")
    cert, key, ca = draft.take("cert-file"), draft.take("key-file"), draft.take("trusted-ca-file")
    # With this setting, etcd signs in the user that a client's certificate names.
    cert_auth = draft.take("client-cert-auth").lower() not in OFF
    secure = [url for url in urls if url.scheme == "https"]
    plain = [url.geturl() for url in urls if url not in secure]
    if secure:
        if plain:
            draft.result.left_out["listen-client-urls"] = (
                f"{', '.join(plain)}: a node has TLS on all of its addresses, or on none"
            )
        urls = secure
        _translate_client_tls(draft, cert, key, ca, cert_auth=cert_auth)
    draft.take("tls-min-version")  # Members always use TLS 1.3 with each other.
    draft.settings["api"], *others = dict.fromkeys(url.netloc for url in urls)
    if others:
        draft.settings["extra_api"] = others
    draft.settings["auth"] = "off"  # As in etcd, only `etcdctl auth enable` decides, which is in the data.


def _translate_client_tls(draft: Draft, cert: str, key: str, ca: str, *, cert_auth: bool) -> None:
    if not (cert and key):
        raise ValueError(
            f"clients connect with TLS, but there is no cert-file and key-file: {NO_GENERATED_CERTIFICATES}"
        )
    if cert_auth and not ca:
        raise ValueError("client-cert-auth has no trusted-ca-file: specify the client CA")
    draft.settings |= {"tls_cert": cert, "tls_key": key}
    if ca:
        draft.settings["tls_client_ca"] = ca
    draft.take("auto-tls")  # etcd ignores it when it has a certificate
    if ca and not cert_auth:
        draft.result.risks["trusted-ca-file"] = (
            "without client-cert-auth, etcd also asks for a password, but raftkv authenticates the user "
            "named in the certificate"
        )
    if draft.take("tls-min-version") == "TLS1.3":
        draft.result.risks["tls-min-version"] = "raftkv also accepts TLS 1.2 from clients"


def _translate_peer_port(draft: Draft, own_peer: SplitResult) -> None:
    urls = _take_listen_urls(draft, "listen-peer-urls", PEER_URL)
    # Members dial only the advertised address, so the node listens on the one that leads there.
    url = min(urls, key=lambda url: (url.hostname != own_peer.hostname, _is_loopback(url)))
    draft.settings["raft"] = url.netloc
    if len(urls) > 1:
        draft.result.left_out["listen-peer-urls"] = f"a node has only one peer address, {url.netloc}"
    cert, key, ca = (draft.take(f"peer-{name}-file") for name in ("cert", "key", "trusted-ca"))
    draft.take("peer-client-cert-auth")  # Members always verify each other.
    if url.scheme == "https":
        _translate_peer_tls(draft, cert, key, ca)


def _translate_peer_tls(draft: Draft, cert: str, key: str, ca: str) -> None:
    if not (cert and key and ca):
        raise ValueError(
            "members connect with TLS, which needs peer-cert-file, peer-key-file and "
            f"peer-trusted-ca-file: {NO_GENERATED_CERTIFICATES}"
        )
    draft.settings |= {"peer_tls_cert": cert, "peer_tls_key": key, "peer_tls_ca": ca}
    draft.take("peer-auto-tls")
    for part in ("cert", "key"):
        if file := draft.take(f"peer-client-{part}-file"):
            draft.settings[f"peer_tls_client_{part}"] = file


def _translate_metrics_port(draft: Draft) -> None:
    urls = _take_listen_urls(draft, "listen-metrics-urls")
    plain = [url for url in urls if url.scheme == "http"]
    if plain:
        draft.settings["ops_listen"] = plain[0].netloc
    if others := [url.geturl() for url in urls if url not in plain[:1]]:
        draft.result.left_out["listen-metrics-urls"] = (
            f"{', '.join(others)}: a node has one such address, without TLS, but the API has /metrics"
        )


def _take_listen_urls(draft: Draft, name: str, default: str = "") -> list[SplitResult]:
    """Takes a list of URLs, without its Unix sockets. A setting with a `default` must keep one."""
    entries = [entry.strip() for entry in draft.take(name, default).split(",") if entry.strip()]
    if sockets := [entry for entry in entries if entry.startswith("unix")]:
        draft.result.warnings.append(f"{name} has {', '.join(sockets)}, but raftkv has no Unix sockets")
    remaining = ",".join(entry for entry in entries if entry not in sockets)
    if default and not remaining:
        raise ValueError(f"{name} has no TCP address")
    return _parse_urls(remaining) if remaining else []


def _listed_members(text: str) -> dict[str, _MemberUrls]:
    try:
        members = json.loads(text)["members"]
        if any(member.get("isLearner") or "name" not in member for member in members):
            raise ValueError("promote or remove the learners and the members that have not started")
        return {
            member["name"]: _MemberUrls(
                _parse_urls(member["peerURLs"][0])[0], _best_client_url(member["clientURLs"])
            )
            for member in members
        }
    except (json.JSONDecodeError, LookupError, TypeError, AttributeError) as error:
        raise ValueError("--member-list must be the output of `etcdctl member list -w json`") from error


def _best_client_url(urls: Sequence[str]) -> SplitResult:
    """Returns the one URL to advertise: with TLS and not on loopback, if there is such a one."""
    return min(_parse_urls(",".join(urls)), key=lambda url: (url.scheme != "https", _is_loopback(url)))


def _parse_urls(text: str) -> list[SplitResult]:
    urls = [urlsplit(entry.strip()) for entry in text.split(",")]
    if not all(url.scheme in ("http", "https") and url.hostname and url.port for url in urls):
        raise ValueError(f"{text!r} is not a list of URLs of the form http(s)://HOST:PORT")
    return urls


def _on_host_of(peer: SplitResult, client: SplitResult) -> SplitResult:
    """Returns `client` with the host of `peer`. Unlike `hostname`, `netloc` keeps the brackets of IPv6."""
    host, _, _ = peer.netloc.rpartition(":")
    return client._replace(netloc=f"{host}:{client.port}")


def _is_loopback(url: SplitResult) -> bool:
    return is_loopback(url.hostname or "")


def _translate_tuning(draft: Draft) -> None:
    if draft.remaining.get("quota-backend-bytes", _USE_DEFAULT) == _USE_DEFAULT:
        draft.settings["quota_bytes"] = QUOTA_BYTES  # Alerts compare the size with this quota.
    for etcd_flag, setting in _RENAMED.items():
        value = draft.take(etcd_flag, _USE_DEFAULT)
        if value != _USE_DEFAULT:
            draft.set(etcd_flag, setting, _capped(draft, etcd_flag, setting, value))
    _translate_election_timeout(draft)
    _translate_stream_limit(draft)
    size = parse_number("max-request-bytes", draft.take("max-request-bytes", "0"))
    if size not in (0, Limits().etcd_value_bytes_max):
        _translate_request_size(draft, size)
    if level := draft.take("log-level"):
        draft.set("log-level", "log_level", _LOG_LEVELS.get(level, level))
    if log_format := draft.take("log-format"):
        draft.set("log-format", "log_format", "text" if log_format == "console" else log_format)


def _translate_election_timeout(draft: Draft) -> None:
    """Keeps raftkv's defaults, unless etcd's timing was tuned or its transactions need more time."""
    is_tuned = "heartbeat_ms" in draft.settings or "election-timeout" in draft.remaining
    timeout_ms = parse_number("election-timeout", draft.take("election-timeout", ELECTION_TIMEOUT_MS))
    pause_ms = transaction_pause_ms(draft.settings.get("transaction_operations_max", 0))
    if pause_ms > timeout_ms:
        timeout_ms = pause_ms
        draft.result.warnings.append(
            f"max-txn-ops needs an election timeout of {pause_ms} ms, so writes pause for longer when "
            "the leader's machine fails"
        )
    elif not is_tuned:
        return
    # etcd randomizes each timeout between this value and twice this value.
    draft.settings |= {"election_timeout_ms_min": timeout_ms, "election_timeout_ms_max": 2 * timeout_ms}


def _translate_stream_limit(draft: Draft) -> None:
    """etcd's limit is for each connection and ours for the node, so only a higher one carries over."""
    etcd_flag, setting = "max-concurrent-streams", "connections_max"
    streams = draft.remaining.get(etcd_flag, "")
    if streams.isdecimal() and streams != STREAMS_MAX and int(streams) > Limits().connections_max:
        draft.set(etcd_flag, setting, _capped(draft, etcd_flag, setting, draft.take(etcd_flag)))


def _capped(draft: Draft, etcd_flag: str, setting: str, value: str) -> str:
    """Lowers a number to raftkv's maximum. Leaving it out would lower it further, to the default."""
    maximum = SETTING_BY_NAME[setting].kind.schema.get("maximum")
    if maximum is None or not value.isdecimal() or int(value) <= maximum:
        return value
    draft.result.warnings.append(f"{etcd_flag} is {value}, but {setting} is limited to {maximum}")
    return str(maximum)


def _translate_request_size(draft: Draft, size: int) -> None:
    """etcd limits a whole request to `size` bytes. Lets a value be that large, as far as raftkv allows."""
    value_bytes = min(size, _maximum("value_bytes_max"))
    if value_bytes < size:
        draft.result.warnings.append(f"max-request-bytes is {size}, but values are limited to {value_bytes}")
    draft.settings["value_bytes_max"] = value_bytes
    for setting in ("body_bytes_max", "batch_line_bytes_max"):  # In JSON, the value is in base64.
        if 2 * size > SETTING_BY_NAME[setting].default:
            draft.settings[setting] = min(2 * size, _maximum(setting))


def _maximum(setting: str) -> int:
    return int(SETTING_BY_NAME[setting].kind.schema["maximum"])


@dataclass(slots=True)
class Translation:
    """`settings` has raftkv's TOML keys. `left_out` and `risks` explain settings of etcd, by their names."""

    settings: dict[str, Any] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    risks: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def toml(self) -> str:
        """These values are written the same in JSON."""
        lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in self.settings.items())
        return "".join(lines)


class Draft:
    """Each step takes some of etcd's settings out of `remaining`, and adds their translation to `result`."""

    def __init__(self, etcd: EtcdSettings) -> None:
        self.remaining = {name: value for name, value in etcd.items() if value}
        self.result = Translation()
        self.settings = self.result.settings  # the same dict, for short

    def take(self, name: str, default: str = "") -> str:
        """Returns a setting of etcd, and marks it as handled, so that it is not reported as left out."""
        return self.remaining.pop(name, default)

    def set(self, source: str, key: str, value: str | list[str]) -> bool:
        """Returns False, and leaves out etcd's setting `source`, if raftkv does not accept the value."""
        try:
            SETTING_BY_NAME[key].parse(value)
        except ConfigError as error:
            self.result.left_out[source] = str(error)
            return False
        self.settings[key] = int(value) if isinstance(value, str) and value.isdigit() else value
        return True


def parse_number(name: str, text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ValueError(f"{name} must be a number, not {text!r}")
    return int(text)
