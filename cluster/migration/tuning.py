"""Translates etcd's limits, timeouts and logging. PURE."""

from __future__ import annotations

from typing import Final

from cluster.migration.draft import Draft, parse_number
from raftkv.config.limits import Limits, transaction_pause_ms
from raftkv.config.settings import SETTING_BY_NAME

# etcd's defaults.
STREAMS_MAX: Final = "4294967295"
QUOTA_BYTES: Final = 2 << 30
ELECTION_TIMEOUT_MS: Final = "1000"

_USE_DEFAULT: Final = "0"  # as the value of a number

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


def translate_tuning(draft: Draft) -> None:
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
    # etcd draws each timeout from between this one and twice as much.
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
    draft.result.warnings.append(f"{etcd_flag} is {value}, but {setting} may be only {maximum}")
    return str(maximum)


def _translate_request_size(draft: Draft, size: int) -> None:
    """etcd limits a whole request to `size` bytes. Lets a value be that large, as far as raftkv allows."""
    value_bytes = min(size, _maximum("value_bytes_max"))
    if value_bytes < size:
        draft.result.warnings.append(f"max-request-bytes is {size}, but a value may have only {value_bytes}")
    draft.settings["value_bytes_max"] = value_bytes
    for setting in ("body_bytes_max", "batch_line_bytes_max"):  # In JSON, the value is in base64.
        if 2 * size > SETTING_BY_NAME[setting].default:
            draft.settings[setting] = min(2 * size, _maximum(setting))


def _maximum(setting: str) -> int:
    return int(SETTING_BY_NAME[setting].kind.schema["maximum"])
