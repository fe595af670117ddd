"""Translates the settings of one etcd member into those of `raftkv serve`. PURE.

Each step takes the settings that it understands. What is left has no equivalent, and is reported. If leaving
a setting out would weaken security, it is a **risk**, and the caller must not use the result unless the
operator has accepted it.
"""

from __future__ import annotations

import re
from typing import Final

from cluster.migration.draft import OFF, Draft, Translation, parse_number
from cluster.migration.etcd_settings import EtcdSettings
from cluster.migration.network import NO_GENERATED_CERTIFICATES, translate_network
from cluster.migration.tuning import translate_tuning
from raftkv.access.secret import BCRYPT_COST

__all__ = ["Translation", "translate"]

AUTH_TOKEN_TTL: Final = "300"  # etcd's default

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
    "initial-cluster-token": "the cluster's secret and id keep clusters apart",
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
    translate_network(draft, member_list)
    _translate_sign_ins(draft)
    _translate_allow_lists(draft)
    _translate_compaction(draft)
    translate_tuning(draft)
    _report_remaining(draft)
    return draft.result


def _translate_sign_ins(draft: Draft) -> None:
    kind, *options = draft.take("auth-token", "simple").split(",")
    ttl = draft.take("auth-token-ttl", AUTH_TOKEN_TTL)
    if kind == "jwt":
        ttl = next((entry.removeprefix("ttl=") for entry in options if entry.startswith("ttl=")), "5m")
        draft.result.left_out["auth-token"] = "raftkv's tokens are valid on every node, but are no JWTs"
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
            draft.result.risks[name] = _RISKS.get(name, "it is unknown, and may protect something")
