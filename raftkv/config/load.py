"""Loads a node's frozen `Config` from flags, environment variables and a TOML file.

The setting `data_dir`, for example, is `--data-dir` on the command line, `RAFTKV_DATA_DIR` in the environment
and `data_dir` in the `--config` file, in that order of precedence. All sources share one parser, so every
error names the setting, its source, the value, what is allowed, and an example.

Secrets never come from flags or TOML, which others can read through `ps` or a repository. They come from
`secret_file`, `bootstrap_token_file` and `backup_key_file`, or from `RAFTKV_SECRET`, `RAFTKV_BOOTSTRAP_TOKEN`
and `RAFTKV_BACKUP_KEY`.
"""

from __future__ import annotations

import difflib
import os
import re
import socket
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from raftkv.access.secret import FORM, split
from raftkv.config.deprecated import DEPRECATED, deprecation_warnings, snapshot_retention
from raftkv.config.limits import MEMORY_BYTES_LEAST, WORKER_BYTES, Limits, within_memory, without_workers
from raftkv.config.secret_file import legacy_secret, parse_secrets
from raftkv.config.settings import (
    ENVIRONMENT_PREFIX,
    LIMIT_SETTINGS,
    SECRET_BYTES_MIN,
    SETTING_BY_NAME,
    SETTINGS,
    Setting,
)
from raftkv.config.variables import unknown_variable_warnings
from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.net.addresses import Address
from raftkv.system import cgroups
from raftkv.system.text_files import NotText, decode_text, read_text, strip_comments

Route = Literal["forward", "redirect"]
LogFormat = Literal["text", "json"]
Auth = Literal["tokens", "off"]

# Maps each secret to the setting that names its file.
_SECRETS = {
    "secret": "secret_file",
    "bootstrap_token": "bootstrap_token_file",
    "backup_key": "backup_key_file",
}
WORKERS_MAX = 4  # caps only the default: the main process can't keep up with more
_BACKUP_KEY = re.compile(r"[0-9a-fA-F]{64}")


@dataclass(frozen=True, slots=True)
class Config:
    """A node's validated configuration. See `SETTINGS` for the units."""

    name: str
    data_dir: Path
    members: tuple[Member, ...]  # in order of name
    secrets: tuple[bytes, ...] = field(repr=False)  # cluster secrets, newest first; all are accepted
    secret_file: Path | None = None
    legacy_secret: bytes | None = field(default=None, repr=False)  # see `secret_file.legacy_secret`
    auth: Auth = "off"
    bootstrap_token: str | None = field(default=None, repr=False)
    bootstrap_token_file: Path | None = None
    issuer: tuple[tuple[str, str], ...] = ()  # (issuer URL, location of its keys or "")
    issuer_audience: str = "raftkv"
    issuer_ca: Path | None = None
    issuer_token_file: Path | None = None
    audit_file: Path | None = None
    audit: Literal["admin", "writes", "all"] = "admin"
    audit_key_file: Path | None = None
    audit_key: bytes | None = field(default=None, repr=False)
    audit_required: bool = False
    api: Address = ("127.0.0.1", 8400)
    raft: Address = ("127.0.0.1", 8401)
    ops_listen: Address | None = None
    workers: int = 0
    allow_host: tuple[str, ...] = ()
    allow_origin: tuple[str, ...] = ()
    snapshots: str | None = None  # URL of the backup store, if any
    values_in_store: bool = False
    backup_key_file: Path | None = None
    backup_keys: tuple[bytes, ...] = field(default=(), repr=False)  # the first one encrypts, all decrypt
    encrypt_data_dir: bool = False
    join: bool = False
    replace_lost: bool = False
    route: Route = "forward"
    drain_seconds: float = 0.0
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_client_ca: Path | None = None
    tls_ca: Path | None = None
    peer_tls_cert: Path | None = None
    peer_tls_key: Path | None = None
    peer_tls_ca: Path | None = None
    election_timeout_ms_min: int = 500
    election_timeout_ms_max: int = 1000
    heartbeat_ms: int = 100
    read_lease: bool = False
    snapshot_entries_max: int = 100_000
    snapshot_log_bytes_max: int = 64 << 20
    snapshot_interval_seconds: int = 600
    snapshot_spacing_seconds: int = 60
    archive_interval: float = 1.0  # seconds
    archive_backlog_bytes_max: int = 256 << 20
    backup_window: float = 7 * 86_400.0  # seconds
    snapshots_kept: tuple[int, int] | None = None  # replaces the window; see `deprecated.py`
    drill_interval: float = 0.0  # seconds
    ceph_conf: Path | None = None
    ceph_keyring: Path | None = None
    ceph_user: str = "raftkv"
    limits: Limits = Limits()  # noqa: RUF009 (frozen)
    log_format: LogFormat = "text"
    log_level: str = "info"
    slow_request_ms: int = 1000
    otlp_endpoint: str | None = None
    warnings: tuple[str, ...] = ()  # about valid but risky settings; logged once at startup

    @property
    def member(self) -> Member:
        """This node's own entry."""
        return next(member for member in self.members if member.name == self.name)

    @property
    def client_url(self) -> str:
        """The URL that this node advertises to clients: the one in its own member entry."""
        return self.member.client_url


def load(
    flags: Mapping[str, object],
    environment: Mapping[str, str],
    *,
    config_file: Path | None = None,
    own_defaults: Mapping[str, object] | None = None,
) -> Config:
    """Loads and validates the configuration. Raises ConfigError.

    A flag that is absent or None is not set. The TOML file is `config_file`, or else RAFTKV_CONFIG, if set.
    Deprecated settings and unknown variables only add to `Config.warnings`. `own_defaults` override the
    defaults of some settings.
    """
    if config_file is None and environment.get(ENVIRONMENT_PREFIX + "CONFIG"):
        config_file = Path(environment[ENVIRONMENT_PREFIX + "CONFIG"])
    document = _read_toml(config_file) if config_file else {}
    memory = _value_of(SETTING_BY_NAME["memory_bytes_max"], flags, environment, document, config_file)
    defaults = {setting.name: setting.default for setting in SETTINGS}
    defaults["workers"] = workers_for(cores(), memory or cgroups.memory_limit(Path("/")) or 0)
    defaults |= own_defaults or {}
    workers = _value_of(
        replace(SETTING_BY_NAME["workers"], default=defaults["workers"]),
        flags,
        environment,
        document,
        config_file,
    )
    if workers and not hasattr(socket, "SO_PEERCRED"):
        raise ConfigError(f"--workers {workers}: only Linux has what workers need; allowed is 0")
    for name, most in within_memory(without_workers(memory, workers)).items():
        defaults[name] = min(most, defaults[name] or most)  # 0: no quota
    values = {
        setting.name: _value_of(
            replace(setting, default=defaults[setting.name]), flags, environment, document, config_file
        )
        for setting in SETTINGS
    }
    raw_secret, source, warnings = _read_secret_source(values["secret_file"], environment)
    secrets, values["legacy_secret"] = parse_secrets(raw_secret, source), legacy_secret(raw_secret)
    token, more = _read_bootstrap_token(values["bootstrap_token_file"], environment)
    keys, unwise = read_backup_keys(values["backup_key_file"], environment)
    warnings += more + unwise
    audit_key, more = _read_audit_key(values["audit_key_file"])
    warnings += more
    old = {each.name: _value_of(each, flags, environment, document, config_file) for each in DEPRECATED}
    window = replace(SETTING_BY_NAME["backup_window"], default=None)
    has_window = _value_of(window, flags, environment, document, config_file) is not None
    values["snapshots_kept"] = snapshot_retention(old, has_window=has_window)
    warnings += deprecation_warnings(old, has_window=has_window) + unknown_variable_warnings(environment)
    values["members"] = values.pop("member")
    values["limits"] = Limits(**{setting.name: values.pop(setting.name) for setting in LIMIT_SETTINGS})
    config = Config(**values, secrets=secrets, bootstrap_token=token, backup_keys=keys, audit_key=audit_key)
    _check_together(config)
    return replace(config, warnings=(*warnings, *_tls_warnings(config)))


def workers_for(cores: int, memory_bytes_max: int = 0) -> int:
    """Returns the default number of worker processes, which may use half the memory above the minimum."""
    if cores <= 2 or not hasattr(socket, "SO_PEERCRED"):
        return 0
    room = (memory_bytes_max - MEMORY_BYTES_LEAST) // (2 * WORKER_BYTES) if memory_bytes_max else WORKERS_MAX
    return max(0, min(cores - 1, room, WORKERS_MAX))


def cores(root: Path = Path("/")) -> int:
    """Returns how many cores this process may use, given its CPU affinity and its cgroup quota."""
    visible = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(visible, max(1, int(cgroups.cpu_quota(root) or visible)))


def _value_of(
    setting: Setting,
    flags: Mapping[str, object],
    environment: Mapping[str, str],
    document: Mapping[str, object],
    config_file: Path | None,
) -> Any:
    """Parses a setting from the first source that has it."""
    raw: object
    if flags.get(setting.name) not in (None, ()):
        source, raw = setting.flag, flags[setting.name]
    elif environment.get(setting.environment):
        source, raw = setting.environment, environment[setting.environment]
        if setting.repeated:  # members hold commas and no spaces
            raw = str(raw).split()
    elif setting.name in document:
        source, raw = f"{setting.name} in {config_file}", document[setting.name]
    elif setting.required:
        raise ConfigError(
            f"{setting.flag} is not set ({setting.help}) "
            f"Give {setting.flag}, {setting.environment}, or {setting.name} in the TOML file; "
            f"allowed: {setting.allowed}; example: {setting.flag} {setting.example}"
        )
    else:
        return setting.default
    try:
        return setting.parse(_texts(raw) if setting.repeated else _text(raw))
    except ValueError as error:
        raise ConfigError(
            f"{source}: {raw!r}: {error}; allowed: {setting.allowed}; "
            f"example: {setting.flag}{'' if setting.switch else ' ' + setting.example}"
        ) from None


def _text(raw: object) -> str:
    if isinstance(raw, bool):
        raw = "true" if raw else "false"
    if not isinstance(raw, str | int | float | Path):
        raise ValueError("neither text nor a number")
    if raw == "":
        raise ValueError("empty")
    return str(raw)


def _texts(raw: object) -> list[str]:
    if not isinstance(raw, list | tuple) or not raw:
        raise ValueError("not a list of texts")
    return [_text(each) for each in raw]


def _read_toml(path: Path) -> Mapping[str, object]:
    try:
        document = tomllib.loads(read_text(path))
    except OSError as error:
        raise ConfigError(f"--config {path}: cannot be read: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, NotText) as error:
        raise ConfigError(f"--config {path}: not a TOML file: {error}") from error
    _refuse_unknown(document, path)
    return document


def _refuse_unknown(names: Iterable[str], path: Path) -> None:
    for name in names:
        if name in SETTING_BY_NAME or any(name == each.name for each in DEPRECATED):
            continue
        if (setting := _SECRETS.get(name.removeprefix(ENVIRONMENT_PREFIX).lower())) is not None:
            raise ConfigError(
                f"{path}: the secret does not belong in a configuration file; put it in a file of its own "
                f"(mode 0600) and name that in {setting}"
            )
        near = difflib.get_close_matches(name, SETTING_BY_NAME, n=1)
        hint = f"; did you mean {near[0]}?" if near else f"; known: {', '.join(sorted(SETTING_BY_NAME))}"
        raise ConfigError(f"{path}: there is no setting {name}{hint}")


def _read_bootstrap_token(path: Path | None, environment: Mapping[str, str]) -> tuple[str | None, list[str]]:
    """Returns the bootstrap token or None, and warnings about its file. Raises ConfigError."""
    warnings: list[str] = []
    if path is not None:
        source = str(path)
        raw, warnings = _read_private("--bootstrap-token-file", "bootstrap token", path)
    elif environment.get("RAFTKV_BOOTSTRAP_TOKEN"):
        source, raw = "RAFTKV_BOOTSTRAP_TOKEN", environment["RAFTKV_BOOTSTRAP_TOKEN"].encode()
    else:
        return None, warnings
    text = _without_comments(raw).decode(errors="replace")
    if split(text) is None:
        raise ConfigError(
            f"{source}: these {len(text)} characters are not a token; allowed: {FORM}; "
            "example: the output of `raftkv token generate`"
        )
    return text, warnings


def read_backup_keys(
    path: Path | None, environment: Mapping[str, str]
) -> tuple[tuple[bytes, ...], list[str]]:
    """Returns the 32-byte backup keys, if any, and warnings about their file. Raises ConfigError."""
    warnings: list[str] = []
    if path is not None:
        source = str(path)
        raw, warnings = _read_private("--backup-key-file", "backup key", path)
        text = _without_comments(raw).decode(errors="replace")
    else:
        source, text = "RAFTKV_BACKUP_KEY", environment.get("RAFTKV_BACKUP_KEY", "")
    keys = text.split()
    if path is not None and not keys:
        raise ConfigError(f"--backup-key-file {path} is empty: `raftkv backup new-key` makes a key")
    for number, key in enumerate(keys, 1):
        if not _BACKUP_KEY.fullmatch(key):
            raise ConfigError(
                f"{source}: key {number} has {len(key)} characters and is none; allowed: 64 hex digits; "
                "example: the output of `raftkv backup new-key`"
            )
    return tuple(map(bytes.fromhex, keys)), warnings


def _read_audit_key(path: Path | None) -> tuple[bytes | None, list[str]]:
    """Returns the audit key or None, and warnings about its file."""
    if path is None:
        return None, []
    raw, warnings = _read_private("--audit-key-file", "audit key", path)
    key = _without_comments(raw)
    if len(key) < SECRET_BYTES_MIN:
        raise ConfigError(
            f"--audit-key-file {path}: the key has {len(key)} bytes; allowed: {SECRET_BYTES_MIN} and more; "
            "example: the output of `openssl rand -hex 32`"
        )
    return key, warnings


def _without_comments(raw: bytes) -> bytes:
    """Strips comments. Binary data and a single word are left alone, since a password may begin with `#`."""
    with suppress(NotText):
        text = decode_text(raw)
        if "".join(text.split()).isprintable():
            return (strip_comments(text) if len(text.split()) > 1 else text.strip()).encode()
    return raw.strip()


def _read_private(flag: str, what: str, path: Path) -> tuple[bytes, list[str]]:
    """Returns the file's bytes, and a warning if other users can read it."""
    try:
        mode = path.stat().st_mode & 0o777
        raw = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{flag} {path}: cannot be read: {error.strerror}") from error
    if not mode & 0o007:  # group access is allowed, because Kubernetes mounts secrets that way
        return raw, []
    return raw, [f"{what} file {path} can be read by others (mode {mode:04o}); run: chmod 600 {path}"]


def read_secrets(path: Path | None, environment: Mapping[str, str]) -> tuple[tuple[bytes, ...], list[str]]:
    """Returns the cluster's secrets, newest first, and warnings about their file. Raises ConfigError."""
    raw, source, warnings = _read_secret_source(path, environment)
    return parse_secrets(raw, source), warnings


def _read_secret_source(path: Path | None, environment: Mapping[str, str]) -> tuple[bytes, str, list[str]]:
    if path is not None:
        raw, warnings = _read_private("--secret-file", "secret", path)
        return raw, str(path), warnings
    if environment.get("RAFTKV_SECRET"):
        return environment["RAFTKV_SECRET"].encode(), "RAFTKV_SECRET", []
    raise ConfigError(
        "--secret-file is not set: members prove to each other that they know the cluster's secret. Make "
        "one with `(umask 077; openssl rand -hex 32 > secret)`, the same file on every member, and give "
        "--secret-file secret, RAFTKV_SECRET_FILE, or the secret itself in RAFTKV_SECRET"
    )


def _check_together(config: Config) -> None:
    """Validates the constraints between settings."""
    names = [member.name for member in config.members]
    if config.name not in names:
        raise ConfigError(
            f"--name {config.name} is not among the members ({', '.join(names)}); give --member "
            f"{config.name}=… as well, or correct the name"
        )
    if config.election_timeout_ms_min <= 2 * config.heartbeat_ms:
        raise ConfigError(
            f"--election-timeout-ms-min {config.election_timeout_ms_min} is not more than twice "
            f"--heartbeat-ms {config.heartbeat_ms}: one late heartbeat would depose a healthy leader; "
            f"allowed: above {2 * config.heartbeat_ms}; "
            f"example: --election-timeout-ms-min {5 * config.heartbeat_ms}"
        )
    if config.election_timeout_ms_max <= config.election_timeout_ms_min:
        raise ConfigError(
            f"--election-timeout-ms-max {config.election_timeout_ms_max} is not above "
            f"--election-timeout-ms-min {config.election_timeout_ms_min}: without a range to draw from, "
            f"elections split for ever; "
            f"example: --election-timeout-ms-max {2 * config.election_timeout_ms_min}"
        )
    memory = config.limits.memory_bytes_max
    if MEMORY_BYTES_LEAST <= memory < MEMORY_BYTES_LEAST + config.workers * WORKER_BYTES:
        raise ConfigError(
            f"--workers {config.workers} are too many for --memory-bytes-max {memory}: each takes "
            f"{WORKER_BYTES} of it, and the node itself {MEMORY_BYTES_LEAST}; "
            f"allowed: up to {(memory - MEMORY_BYTES_LEAST) // WORKER_BYTES}"
        )
    if config.encrypt_data_dir and not config.backup_keys:
        raise ConfigError(
            "--encrypt-data-dir needs a key: give --backup-key-file or RAFTKV_BACKUP_KEY; `raftkv backup "
            "new-key` makes one"
        )
    if config.values_in_store and config.snapshots is None:
        raise ConfigError("--values-in-store needs a store for the values: set --snapshots")
    if config.drill_interval and (config.snapshots is None or not config.archive_interval):
        raise ConfigError(
            "--drill-interval needs --snapshots, and an --archive-interval above 0: a drill restores "
            "the newest state from the store's snapshots and log"
        )
    if config.issuer and config.auth != "tokens":
        raise ConfigError("--issuer needs --auth tokens: without it, nobody has to show anything")
    _check_audit(config)
    _check_limits_together(config.limits)
    _check_tls_together(config)
    listeners = [("--api", config.api), ("--raft", config.raft), ("--ops-listen", config.ops_listen)]
    for at, (flag, address) in enumerate(listeners):
        for other_flag, other in listeners[at + 1 :]:
            if address is not None and address == other:
                raise ConfigError(
                    f"{flag} and {other_flag} are both {address[0]}:{address[1]}; give each its own port"
                )


def _check_audit(config: Config) -> None:
    if config.audit != "admin" and config.auth == "off":
        raise ConfigError(f"--audit {config.audit} needs --auth tokens: only tokens say who a client is")
    for flag, given in (
        (f"--audit {config.audit}", config.audit != "admin"),
        ("--audit-required", config.audit_required),
    ):
        if given and config.audit_file is None:
            raise ConfigError(f"{flag} needs --audit-file")


def _check_tls_together(config: Config) -> None:
    if (config.tls_cert is None) != (config.tls_key is None):
        raise ConfigError("--tls-cert and --tls-key go together; give both, or neither for plain HTTP")
    if config.tls_client_ca is not None and config.tls_cert is None:
        raise ConfigError(
            "--tls-client-ca needs --tls-cert and --tls-key: without TLS no client shows anything"
        )
    peer = (config.peer_tls_cert, config.peer_tls_key, config.peer_tls_ca)
    if None in peer and peer != (None, None, None):
        raise ConfigError(
            "--peer-tls-cert, --peer-tls-key and --peer-tls-ca go together; give all three, or none for "
            "plain text between the members"
        )


def _tls_warnings(config: Config) -> list[str]:
    warnings = []
    for key in dict.fromkeys((config.tls_key, config.peer_tls_key)):
        try:
            mode = key.stat().st_mode & 0o777 if key is not None else 0
        except OSError:
            continue  # reported when the key is loaded
        if mode & 0o007:
            warnings.append(f"key file {key} can be read by others (mode {mode:04o}); run: chmod 600 {key}")
    if config.tls_cert is not None and config.client_url.startswith("http://"):
        warnings.append(
            f"the API speaks TLS and the members' list sends clients to {config.client_url}; write https:// "
            "there, unless something in between speaks plain HTTP for them"
        )
    return warnings


def _check_limits_together(limits: Limits) -> None:
    if 0 < limits.memory_bytes_max < MEMORY_BYTES_LEAST:
        raise ConfigError(
            f"--memory-bytes-max {limits.memory_bytes_max} is too little for a node; allowed: 0, and "
            f"{MEMORY_BYTES_LEAST} and more"
        )
    if limits.timeout_seconds > limits.timeout_seconds_max:
        raise ConfigError(
            f"--timeout-seconds {limits.timeout_seconds} is above --timeout-seconds-max "
            f"{limits.timeout_seconds_max}"
        )
    line_bytes = limits.value_bytes_max * 4 // 3 + 6 * limits.key_bytes_max + 1024
    if limits.batch_line_bytes_max < line_bytes:
        raise ConfigError(
            f"--batch-line-bytes-max {limits.batch_line_bytes_max} can't hold a value of --value-bytes-max "
            f"{limits.value_bytes_max} in base64 and its key; allowed: {line_bytes} and more"
        )
