"""Translates the settings of one etcd member into those of `raftkv serve`. PURE.

Each step takes the settings that it understands. What is left has no equivalent, and is reported. If leaving
a setting out would weaken security, it is a **risk**, and the caller must not use the result unless the
operator has accepted it.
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
from raftkv.system.etcd_directory import SUFFIX

# etcd's defaults.
CLIENT_URL: Final = "http://localhost:2379"
PEER_URL: Final = "http://localhost:2380"
AUTH_TOKEN_TTL: Final = "300"
STREAMS_MAX: Final = "4294967295"
QUOTA_BYTES: Final = 2 << 30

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
_OFF: Final = ("", "false", "f", "0")

_REVOKED = "raftkv reads no revocation list, so revoked certificates would work again. Replace the CA"
_ALLOWED = "raftkv accepts every client certificate of the CA. Use a CA that has signed only the allowed ones"
_PEERS = "raftkv checks a member's certificate against its name or host, and not against this list"
_GENERATED = "raftkv does not generate its certificates. Create some, for example with `raftkv init`"
# Protections of etcd that raftkv lacks.
_RISKS: Final = {
    "auto-tls": _GENERATED,
    "cert-allowed-hostname": _ALLOWED,
    "cipher-suites": "raftkv offers the default cipher suites of Python's OpenSSL",
    "client-cert-allowed-hostname": _ALLOWED,
    "client-crl-file": _REVOKED,
    "peer-auto-tls": _GENERATED,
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
    "initial-cluster-token": "the cluster's secret and id keep clusters apart",
    "max-concurrent-streams": "each stream counts toward connections_max",
    "peer-skip-client-san-verification": "a member's certificate must have its name or its host",
    "self-signed-cert-validity": "raftkv does not generate its certificates",
    "tls-max-version": "raftkv also offers TLS 1.3",
}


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


def translate(etcd: EtcdSettings, member_list: str | None = None) -> Translation:
    """`member_list` is the output of `etcdctl member list -w json`. Raises ValueError."""
    translator = _Translator(etcd)
    translator.cluster(member_list)
    translator.client_port()
    translator.peer_port()
    translator.metrics_port()
    translator.sign_ins()
    translator.web_pages()
    translator.history()
    translator.tuning()
    translator.rest()
    return translator.result


class _MemberUrls(NamedTuple):
    peer: SplitResult
    client: SplitResult


class _Translator:
    """Each public method is a step. `cluster` finds the address that `peer_port` needs, and `rest` must come
    last, because it reports what no other step has taken."""

    def __init__(self, etcd: EtcdSettings) -> None:
        self.result = Translation()
        self._etcd = {name: value for name, value in etcd.items() if value}  # not yet taken by any step
        self._settings = self.result.settings
        self._own_peer = _urls(self._etcd.get("initial-advertise-peer-urls", PEER_URL))[0]

    def _take(self, name: str, default: str = "") -> str:
        """Returns a setting of etcd, and marks it as handled, so that `rest` doesn't report it."""
        return self._etcd.pop(name, default)

    def _set(self, source: str, key: str, value: str | list[str]) -> bool:
        """Returns False, and leaves out etcd's setting `source`, if raftkv does not accept the value."""
        try:
            SETTING_BY_NAME[key].parse(value)
        except ConfigError as error:
            self.result.left_out[source] = str(error)
            return False
        self._settings[key] = int(value) if isinstance(value, str) and value.isdigit() else value
        return True

    def cluster(self, member_list: str | None) -> None:
        name = self._settings["name"] = self._take("name", "default")
        self._settings["data_dir"] = self._take("data-dir", f"{name}.etcd").rstrip("/") + SUFFIX
        self._take("initial-advertise-peer-urls")
        client = _reachable(self._take("advertise-client-urls", CLIENT_URL).split(","))
        initial = self._take("initial-cluster")
        joins = self._take("initial-cluster-state") == "existing"
        if member_list is not None:
            members = _listed_members(member_list)
        elif self._uses_discovery():
            raise ValueError("etcd finds its members by discovery, so name them with --member-list")
        else:
            members = self._initial_members(initial or f"{name}={self._own_peer.geturl()}", client)
            self.result.warnings.append(
                f"the members are those of initial-cluster: {', '.join(members)}. If some were added later, "
                "as kubeadm does, give --member-list, because every node needs the same list"
            )
            if joins:
                self._settings["join"] = True
        if name not in members:
            raise ValueError(f"the member {name} is not among the members: {', '.join(members)}")
        self._own_peer = members[name].peer
        self._settings["member"] = [
            f"{member}={peer.netloc},{url.geturl()}" for member, (peer, url) in sorted(members.items())
        ]

    def _uses_discovery(self) -> bool:
        return any(name.startswith("discovery") and "fallback" not in name for name in self._etcd)

    def _initial_members(self, initial: str, client: SplitResult) -> dict[str, _MemberUrls]:
        """Parses `initial-cluster`, which has only peer URLs. `client` is this member's client URL.

        The other members are assumed to serve clients with the same scheme and port, on the host of their
        peer URL. That is plausible only if this member does so, and if no two members share a host.
        """
        peers: dict[str, SplitResult] = {}
        for entry in initial.split(","):
            name, _, url = entry.strip().partition("=")
            peers.setdefault(name, _urls(url)[0])
        if len(peers) == 1:
            return {name: _MemberUrls(peer, client) for name, peer in peers.items()}
        hosts = {peer.hostname for peer in peers.values()}
        if client.hostname != self._own_peer.hostname or len(hosts) < len(peers):
            raise ValueError(
                "the other members' client URLs can't be inferred, so name them with --member-list"
            )
        return {name: _MemberUrls(peer, _on_host_of(peer, client)) for name, peer in peers.items()}

    def client_port(self) -> None:
        urls = self._listen_urls("listen-client-urls", CLIENT_URL)
        urls += self._listen_urls("listen-client-http-urls")
        cert, key, ca = self._take("cert-file"), self._take("key-file"), self._take("trusted-ca-file")
        names_users = self._take("client-cert-auth").lower() not in _OFF
        secure = [url for url in urls if url.scheme == "https"]
        plain = [url.geturl() for url in urls if url not in secure]
        if secure:
            if plain:
                self.result.left_out["listen-client-urls"] = (
                    f"{', '.join(plain)}: a node has TLS on all of its addresses, or on none"
                )
            urls = secure
            self._client_tls(cert, key, ca, names_users=names_users)
        self._take("tls-min-version")  # Members always use TLS 1.3 with each other.
        self._settings["api"], *others = dict.fromkeys(url.netloc for url in urls)
        if others:
            self._settings["extra_api"] = others

    def _client_tls(self, cert: str, key: str, ca: str, *, names_users: bool) -> None:
        if not (cert and key):
            raise ValueError(
                f"clients connect with TLS, but there is no cert-file and key-file: {_GENERATED}"
            )
        if names_users and not ca:
            raise ValueError("client-cert-auth has no trusted-ca-file: name the CA of the clients")
        self._settings |= {"tls_cert": cert, "tls_key": key}
        if ca:
            self._settings["tls_client_ca"] = ca
        self._take("auto-tls")  # etcd ignores it when it has a certificate
        if ca and not names_users:
            self.result.risks["trusted-ca-file"] = (
                "without client-cert-auth, etcd also asks for a password, but raftkv signs in the user "
                "that a certificate names"
            )
        if self._take("tls-min-version") == "TLS1.3":
            self.result.risks["tls-min-version"] = "raftkv also accepts TLS 1.2 from clients"

    def peer_port(self) -> None:
        urls = self._listen_urls("listen-peer-urls", PEER_URL)
        # Members dial only the advertised address, so the node listens on the one that leads there.
        url = min(urls, key=lambda url: (url.hostname != self._own_peer.hostname, _is_loopback(url)))
        self._settings["raft"] = url.netloc
        if len(urls) > 1:
            self.result.left_out["listen-peer-urls"] = f"a node has one address for members, {url.netloc}"
        cert, key, ca = (self._take(f"peer-{name}-file") for name in ("cert", "key", "trusted-ca"))
        self._take("peer-client-cert-auth")  # Members always verify each other.
        if url.scheme == "https":
            self._peer_tls(cert, key, ca)

    def _peer_tls(self, cert: str, key: str, ca: str) -> None:
        if not (cert and key and ca):
            raise ValueError(
                "members connect with TLS, which needs peer-cert-file, peer-key-file and "
                f"peer-trusted-ca-file: {_GENERATED}"
            )
        self._settings |= {"peer_tls_cert": cert, "peer_tls_key": key, "peer_tls_ca": ca}
        self._take("peer-auto-tls")
        for part in ("cert", "key"):
            if file := self._take(f"peer-client-{part}-file"):
                self._settings[f"peer_tls_client_{part}"] = file

    def metrics_port(self) -> None:
        urls = self._listen_urls("listen-metrics-urls")
        plain = [url for url in urls if url.scheme == "http"]
        if plain:
            self._settings["ops_listen"] = plain[0].netloc
        if others := [url.geturl() for url in urls if url not in plain[:1]]:
            self.result.left_out["listen-metrics-urls"] = (
                f"{', '.join(others)}: a node has one such address, without TLS, but the API has /metrics"
            )

    def _listen_urls(self, name: str, default: str = "") -> list[SplitResult]:
        """Takes a list of URLs, without its Unix sockets. A setting with a `default` must keep one."""
        entries = [entry.strip() for entry in self._take(name, default).split(",") if entry.strip()]
        if sockets := [entry for entry in entries if entry.startswith("unix")]:
            self.result.warnings.append(f"{name} has {', '.join(sockets)}, but raftkv has no Unix sockets")
        remaining = ",".join(entry for entry in entries if entry not in sockets)
        if default and not remaining:
            raise ValueError(f"{name} has no TCP address")
        return _urls(remaining) if remaining else []

    def sign_ins(self) -> None:
        kind, *options = self._take("auth-token", "simple").split(",")
        ttl = self._take("auth-token-ttl", AUTH_TOKEN_TTL)
        if kind == "jwt":
            ttl = next((entry.removeprefix("ttl=") for entry in options if entry.startswith("ttl=")), "5m")
            self.result.left_out["auth-token"] = "raftkv's tokens are valid on every node, but are no JWTs"
        else:
            self.result.warnings.append(
                "unlike in etcd, using a token does not extend it. If a client never signs in again, as "
                "python-etcd3 doesn't, remove sign_in_ttl"
            )
        if not self._set("auth-token-ttl", "sign_in_ttl", AUTH_TOKEN_TTL if ttl == "0" else ttl):
            self.result.risks["auth-token-ttl"] = self.result.left_out.pop("auth-token-ttl")
        if _number("bcrypt-cost", self._take("bcrypt-cost", "0")) > BCRYPT_COST:
            self.result.risks["bcrypt-cost"] = f"raftkv hashes new passwords with a cost of {BCRYPT_COST}"

    def web_pages(self) -> None:
        for source, key in (("cors", "allow_origin"), ("host-whitelist", "allow_host")):
            entries = [entry.strip() for entry in self._take(source).split(",") if entry.strip()]
            if "*" in entries:
                self.result.left_out[source] = f"raftkv allows only what is named in {key}"
            elif entries:
                self._set(source, key, entries)

    def history(self) -> None:
        mode, retention = self._take("auto-compaction-mode"), self._take("auto-compaction-retention", "0")
        if retention == "0":
            return
        if mode == "revision":
            # `history_changes_max` would keep less, since one revision can have any number of changes.
            self.result.left_out["auto-compaction-retention"] = (
                "raftkv counts no revisions: it drops the oldest ones when history_bytes_max is reached"
            )
        else:  # A plain number is in hours.
            duration = f"{retention}h" if retention.isdigit() else retention
            self._set("auto-compaction-retention", "history_seconds_max", duration)

    def tuning(self) -> None:
        if self._etcd.get("quota-backend-bytes", "0") == "0":  # Alerts compare the size with this quota.
            self._settings["quota_bytes"] = QUOTA_BYTES
        for source, key in _RENAMED.items():
            if (value := self._take(source, "0")) != "0":  # 0 selects etcd's default
                self._set(source, key, self._capped(source, key, value))
        self._election_timeouts()
        self._streams()
        size = _number("max-request-bytes", self._take("max-request-bytes", "0"))
        if size not in (0, Limits().etcd_value_bytes_max):
            self._request_size(size)
        if level := self._take("log-level"):
            self._set("log-level", "log_level", _LOG_LEVELS.get(level, level))
        if log_format := self._take("log-format"):
            self._set("log-format", "log_format", "text" if log_format == "console" else log_format)

    def _election_timeouts(self) -> None:
        """Keeps raftkv's defaults, unless etcd's timing was tuned or its transactions need more time."""
        is_tuned = "heartbeat_ms" in self._settings or "election-timeout" in self._etcd
        timeout_ms = _number("election-timeout", self._take("election-timeout", "1000"))
        pause_ms = transaction_pause_ms(self._settings.get("transaction_operations_max", 0))
        if pause_ms > timeout_ms:
            timeout_ms = pause_ms
            self.result.warnings.append(
                f"max-txn-ops needs an election timeout of {pause_ms} ms, so writes pause for longer when "
                "the leader's machine fails"
            )
        elif not is_tuned:
            return
        # etcd draws each timeout from between this one and twice as much.
        self._settings |= {"election_timeout_ms_min": timeout_ms, "election_timeout_ms_max": 2 * timeout_ms}

    def _streams(self) -> None:
        """etcd's limit is for each connection and ours for the node, so only a higher one carries over."""
        source, key = "max-concurrent-streams", "connections_max"
        streams = self._etcd.get(source, "")
        if streams.isdecimal() and streams != STREAMS_MAX and int(streams) > Limits().connections_max:
            self._set(source, key, self._capped(source, key, self._take(source)))

    def _capped(self, source: str, key: str, value: str) -> str:
        """Lowers a number to raftkv's maximum. Leaving it out would lower it further, to the default."""
        maximum = SETTING_BY_NAME[key].kind.schema.get("maximum")
        if maximum is None or not value.isdecimal() or int(value) <= maximum:
            return value
        self.result.warnings.append(f"{source} is {value}, but {key} may be only {maximum}")
        return str(maximum)

    def _request_size(self, size: int) -> None:
        value_bytes = min(size, _maximum("value_bytes_max"))
        if value_bytes < size:
            self.result.warnings.append(
                f"max-request-bytes is {size}, but a value may have only {value_bytes}"
            )
        self._settings["value_bytes_max"] = value_bytes
        for key in ("body_bytes_max", "batch_line_bytes_max"):  # In JSON, the value is in base64.
            if 2 * size > SETTING_BY_NAME[key].default:
                self._settings[key] = min(2 * size, _maximum(key))

    def rest(self) -> None:
        for name, value in self._etcd.items():
            is_on = value.lower() not in _OFF
            may_protect = name in _RISKS or (name not in _REMARKS and _MAY_PROTECT.search(name))
            if not may_protect:
                self.result.left_out[name] = _REMARKS.get(name, "raftkv has no equivalent")
            elif is_on:
                self.result.risks[name] = _RISKS.get(name, "it is unknown, and may protect something")


def _listed_members(text: str) -> dict[str, _MemberUrls]:
    try:
        members = json.loads(text)["members"]
        if any(member.get("isLearner") or "name" not in member for member in members):
            raise ValueError("promote or remove the learners and the members that have not started")
        return {
            member["name"]: _MemberUrls(_urls(member["peerURLs"][0])[0], _reachable(member["clientURLs"]))
            for member in members
        }
    except (json.JSONDecodeError, LookupError, TypeError, AttributeError) as error:
        raise ValueError("--member-list must be the output of `etcdctl member list -w json`") from error


def _reachable(urls: Sequence[str]) -> SplitResult:
    """Returns the one URL to advertise: with TLS and not on loopback, if there is such a one."""
    return min(_urls(",".join(urls)), key=lambda url: (url.scheme != "https", _is_loopback(url)))


def _urls(text: str) -> list[SplitResult]:
    urls = [urlsplit(entry.strip()) for entry in text.split(",")]
    if not all(url.scheme in ("http", "https") and url.hostname and url.port for url in urls):
        raise ValueError(f"{text!r} is not a list of URLs of the form http(s)://HOST:PORT")
    return urls


def _on_host_of(peer: SplitResult, client: SplitResult) -> SplitResult:
    """Returns `client` with the host of `peer`. Unlike `hostname`, `netloc` keeps the brackets of IPv6."""
    host, _, _ = peer.netloc.rpartition(":")
    return client._replace(netloc=f"{host}:{client.port}")


def _is_loopback(url: SplitResult) -> bool:
    return url.hostname in ("localhost", "::1") or (url.hostname or "").startswith("127.")


def _number(name: str, text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ValueError(f"{name} must be a number, not {text!r}")
    return int(text)


def _maximum(key: str) -> int:
    return int(SETTING_BY_NAME[key].kind.schema["maximum"])
