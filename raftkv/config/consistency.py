"""Checks the rules between settings, each of which is already valid by itself (`kinds.py`).

A combination that can't work is an error, which names the flags and what to change. One that works, but is
probably a mistake, is a warning. Whether the settings fit this host is left to `server/preflight.py`.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations

from raftkv.access.secret import HASHED_TOKEN
from raftkv.config.kinds import format_size
from raftkv.config.limits import MEMORY_BYTES_LEAST, Limits
from raftkv.config.secrets import permission_warnings
from raftkv.config.settings import Settings
from raftkv.errors import ConfigError


def check_consistency(
    config: Settings, limits: Limits, *, has_backup_key: bool, bootstrap_token: str | None
) -> None:
    """Raises ConfigError for the first rule that is broken."""
    names = [member.name for member in config.members]
    if config.name not in names:
        raise ConfigError(
            f"--name {config.name} is not among the members ({', '.join(names)}); add --member "
            f"{config.name}=..., or correct the name"
        )
    _check_timeouts(config)
    _check_storage(config, has_backup_key=has_backup_key)
    _check_authentication(config, bootstrap_token)
    _check_audit(config)
    _check_limits(limits)
    _check_tls(config)
    _check_listeners(config)


def tls_warnings(config: Settings, client_url: str) -> list[str]:
    warnings = []
    for key in dict.fromkeys((config.tls_key, config.peer_tls_key, config.peer_tls_client_key)):
        if key is not None:
            with suppress(OSError):  # reported when the key is loaded
                warnings += permission_warnings("key", key)
    if config.tls_cert is not None and client_url.startswith("http://"):
        warnings.append(
            f"the API port requires TLS, but --member advertises {client_url}; use https:// there, "
            "unless a proxy accepts plain HTTP at that address"
        )
    return warnings


def _check_timeouts(config: Settings) -> None:
    if config.election_timeout_ms_min <= 2 * config.heartbeat_ms:
        raise ConfigError(
            f"--election-timeout-ms-min ({config.election_timeout_ms_min}) must be more than twice "
            f"--heartbeat-ms ({config.heartbeat_ms}), or one late heartbeat would depose a healthy leader. "
            f"Example: --election-timeout-ms-min {5 * config.heartbeat_ms}"
        )
    if config.election_timeout_ms_max <= config.election_timeout_ms_min:
        raise ConfigError(
            f"--election-timeout-ms-max ({config.election_timeout_ms_max}) must be greater than "
            f"--election-timeout-ms-min ({config.election_timeout_ms_min}), because randomized timeouts "
            f"resolve split votes. Example: --election-timeout-ms-max {2 * config.election_timeout_ms_min}"
        )


def _check_storage(config: Settings, *, has_backup_key: bool) -> None:
    if config.encrypt_data_dir and not has_backup_key:
        raise ConfigError(
            "--encrypt-data-dir needs a key: set --backup-key-file or RAFTKV_BACKUP_KEY. Create one with "
            "`raftkv backup new-key`"
        )
    if config.values_in_store and config.snapshots is None:
        raise ConfigError("--values-in-store needs a store for the values: set --snapshots")
    if config.mirror is not None and config.snapshots in (None, config.mirror):
        raise ConfigError("--mirror copies the store of --snapshots, so set --snapshots to another store")
    if config.drill_interval and (config.snapshots is None or not config.archive_interval):
        raise ConfigError(
            "--drill-interval needs --snapshots, and an --archive-interval above 0: a drill restores "
            "the newest state from the store's snapshots and log"
        )


def _check_authentication(config: Settings, bootstrap_token: str | None) -> None:
    if config.issuer and config.auth != "tokens":
        raise ConfigError("--issuer needs --auth tokens: without it, clients are not authenticated")
    if config.replace_lost and config.auth == "tokens" and HASHED_TOKEN.match(bootstrap_token or ""):
        raise ConfigError(
            "--replace-lost needs an administrator's token, but the bootstrap token is only a hash. Give the "
            "token itself, or replace lost members with `raftkv init --replace`"
        )


def _check_listeners(config: Settings) -> None:
    listeners = [("--api", config.api), ("--raft", config.raft), ("--ops-listen", config.ops_listen)]
    listeners += (("--extra-api", address) for address in config.extra_api)
    for (flag, address), (other_flag, other) in combinations(listeners, 2):
        if address is not None and address == other:
            host, port = address
            raise ConfigError(f"{flag} and {other_flag} are both {host}:{port}; give each its own port")


def _check_audit(config: Settings) -> None:
    if config.audit != "admin" and config.auth == "off":
        raise ConfigError(f"--audit {config.audit} needs --auth tokens: without it, clients are anonymous")
    if config.audit_file is None and (config.audit != "admin" or config.audit_required):
        flag = "--audit-required" if config.audit == "admin" else f"--audit {config.audit}"
        raise ConfigError(f"{flag} needs --audit-file")


def _check_tls(config: Settings) -> None:
    if (config.tls_cert is None) != (config.tls_key is None):
        raise ConfigError("--tls-cert and --tls-key must be set together")
    if config.tls_client_ca is not None and config.tls_cert is None:
        raise ConfigError("--tls-client-ca needs --tls-cert and --tls-key: client certificates require TLS")
    peer = (config.peer_tls_cert, config.peer_tls_key, config.peer_tls_ca)
    if None in peer and peer != (None, None, None):
        raise ConfigError("--peer-tls-cert, --peer-tls-key and --peer-tls-ca must be set together")
    if (config.peer_tls_client_cert is None) != (config.peer_tls_client_key is None):
        raise ConfigError("--peer-tls-client-cert and --peer-tls-client-key must be set together")
    if config.peer_tls_client_cert is not None and config.peer_tls_cert is None:
        raise ConfigError("--peer-tls-client-cert needs --peer-tls-cert, --peer-tls-key and --peer-tls-ca")


def _check_limits(limits: Limits) -> None:
    if 0 < limits.memory_bytes_max < MEMORY_BYTES_LEAST:
        raise ConfigError(
            f"--memory-bytes-max must be 0 or at least {format_size(MEMORY_BYTES_LEAST)}, not "
            f"{format_size(limits.memory_bytes_max)}"
        )
    if limits.timeout_seconds > limits.timeout_seconds_max:
        raise ConfigError(
            f"--timeout-seconds ({limits.timeout_seconds}) must not exceed --timeout-seconds-max "
            f"({limits.timeout_seconds_max})"
        )
    # Base64 takes 4 bytes for every 3, and a JSON escape up to 6 for one. The rest is for the other fields.
    line_bytes = limits.value_bytes_max * 4 // 3 + 6 * limits.key_bytes_max + 1024
    if limits.batch_line_bytes_max < line_bytes:
        raise ConfigError(
            f"--batch-line-bytes-max must be at least {line_bytes}, not {limits.batch_line_bytes_max}, to "
            f"hold a key and a base64 value of --value-bytes-max ({limits.value_bytes_max})"
        )
