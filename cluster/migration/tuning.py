"""Translates etcd's limits, timeouts and logging. PURE."""

from __future__ import annotations

from typing import Final

from cluster.migration.draft import Draft, parse_number
from raftkv.config.limits import Limits, transaction_pause_ms
from raftkv.config.settings import SETTING_BY_NAME

# etcd's defaults.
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


def translate_tuning(draft: Draft) -> None:
    if draft.remaining.get("quota-backend-bytes", "0") == "0":  # Alerts compare the size with this quota.
        draft.settings["quota_bytes"] = QUOTA_BYTES
    for source, key in _RENAMED.items():
        if (value := draft.take(source, "0")) != "0":  # 0 selects etcd's default
            draft.set(source, key, _capped(draft, source, key, value))
    _election_timeouts(draft)
    _streams(draft)
    size = parse_number("max-request-bytes", draft.take("max-request-bytes", "0"))
    if size not in (0, Limits().etcd_value_bytes_max):
        _request_size(draft, size)
    if level := draft.take("log-level"):
        draft.set("log-level", "log_level", _LOG_LEVELS.get(level, level))
    if log_format := draft.take("log-format"):
        draft.set("log-format", "log_format", "text" if log_format == "console" else log_format)


def _election_timeouts(draft: Draft) -> None:
    """Keeps raftkv's defaults, unless etcd's timing was tuned or its transactions need more time."""
    is_tuned = "heartbeat_ms" in draft.settings or "election-timeout" in draft.remaining
    timeout_ms = parse_number("election-timeout", draft.take("election-timeout", "1000"))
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


def _streams(draft: Draft) -> None:
    """etcd's limit is for each connection and ours for the node, so only a higher one carries over."""
    source, key = "max-concurrent-streams", "connections_max"
    streams = draft.remaining.get(source, "")
    if streams.isdecimal() and streams != STREAMS_MAX and int(streams) > Limits().connections_max:
        draft.set(source, key, _capped(draft, source, key, draft.take(source)))


def _capped(draft: Draft, source: str, key: str, value: str) -> str:
    """Lowers a number to raftkv's maximum. Leaving it out would lower it further, to the default."""
    maximum = SETTING_BY_NAME[key].kind.schema.get("maximum")
    if maximum is None or not value.isdecimal() or int(value) <= maximum:
        return value
    draft.result.warnings.append(f"{source} is {value}, but {key} may be only {maximum}")
    return str(maximum)


def _request_size(draft: Draft, size: int) -> None:
    value_bytes = min(size, _maximum("value_bytes_max"))
    if value_bytes < size:
        draft.result.warnings.append(f"max-request-bytes is {size}, but a value may have only {value_bytes}")
    draft.settings["value_bytes_max"] = value_bytes
    for key in ("body_bytes_max", "batch_line_bytes_max"):  # In JSON, the value is in base64.
        if 2 * size > SETTING_BY_NAME[key].default:
            draft.settings[key] = min(2 * size, _maximum(key))


def _maximum(key: str) -> int:
    return int(SETTING_BY_NAME[key].kind.schema["maximum"])
