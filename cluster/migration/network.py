"""Translates etcd's members, listen addresses and certificates. PURE.

etcd has lists of URLs, each with its own scheme. A raftkv node has one address for members, and TLS on all of
its client addresses or on none. Where a list doesn't fit that, the URLs that are dropped are reported.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.parse import SplitResult, urlsplit

from cluster.migration.draft import OFF, Draft
from raftkv.system.etcd_directory import SUFFIX

# etcd's defaults.
CLIENT_URL: Final = "http://localhost:2379"
PEER_URL: Final = "http://localhost:2380"

NO_GENERATED_CERTIFICATES = (
    "raftkv does not generate its certificates. Create some, for example with `raftkv init`"
)


class _MemberUrls(NamedTuple):
    peer: SplitResult
    client: SplitResult


def translate_network(draft: Draft, member_list: str | None) -> None:
    own_peer = _translate_cluster(draft, member_list)
    _translate_client_port(draft)
    _translate_peer_port(draft, own_peer)
    _translate_metrics_port(draft)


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
        raise ValueError("etcd finds its members by discovery, so name them with --member-list")
    else:
        members = _initial_members(initial or f"{name}={own_peer.geturl()}", own_peer, client)
        draft.result.warnings.append(
            f"the members are those of initial-cluster: {', '.join(members)}. If some were added later, "
            "as kubeadm does, give --member-list, because every node needs the same list"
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
        raise ValueError("the other members' client URLs can't be inferred, so name them with --member-list")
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


def _translate_client_tls(draft: Draft, cert: str, key: str, ca: str, *, cert_auth: bool) -> None:
    if not (cert and key):
        raise ValueError(
            f"clients connect with TLS, but there is no cert-file and key-file: {NO_GENERATED_CERTIFICATES}"
        )
    if cert_auth and not ca:
        raise ValueError("client-cert-auth has no trusted-ca-file: name the CA of the clients")
    draft.settings |= {"tls_cert": cert, "tls_key": key}
    if ca:
        draft.settings["tls_client_ca"] = ca
    draft.take("auto-tls")  # etcd ignores it when it has a certificate
    if ca and not cert_auth:
        draft.result.risks["trusted-ca-file"] = (
            "without client-cert-auth, etcd also asks for a password, but raftkv signs in the user "
            "that a certificate names"
        )
    if draft.take("tls-min-version") == "TLS1.3":
        draft.result.risks["tls-min-version"] = "raftkv also accepts TLS 1.2 from clients"


def _translate_peer_port(draft: Draft, own_peer: SplitResult) -> None:
    urls = _take_listen_urls(draft, "listen-peer-urls", PEER_URL)
    # Members dial only the advertised address, so the node listens on the one that leads there.
    url = min(urls, key=lambda url: (url.hostname != own_peer.hostname, _is_loopback(url)))
    draft.settings["raft"] = url.netloc
    if len(urls) > 1:
        draft.result.left_out["listen-peer-urls"] = f"a node has one address for members, {url.netloc}"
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
    return url.hostname in ("localhost", "::1") or (url.hostname or "").startswith("127.")
