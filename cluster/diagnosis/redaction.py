"""Removes keys, tokens, secrets and private keys from what goes into a debug bundle. PURE.

Settings have names, so only those that are known to be harmless keep their values. Logs and metrics are free
text, where patterns can remove only what they recognize.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from raftkv.config.setting import ENVIRONMENT_PREFIX
from raftkv.config.settings import SETTING_BY_NAME

REDACTED = "<redacted>"

# Each pattern with its replacement. They are applied in this order.
_PATTERNS = (
    # Private keys, whole.
    (
        re.compile(
            r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL
        ),
        REDACTED,
    ),
    (re.compile(r"(?i)\b(bearer|basic)\s+[A-Za-z0-9._~+/=-]+"), rf"\1 {REDACTED}"),
    # name=value, name: value and "name": "value", if the name sounds like a secret.
    (
        re.compile(
            r"(?i)([\"']?\b[\w-]*(?:secret|token|password|passwd|authorization|api[_-]?key|keyring[_-]?key)"
            r"(?![_-]?file)\b[\"']?\s*[=:]\s*)(\"[^\"]*\"|'[^']*'|\S+)"
        ),
        rf"\1{REDACTED}",
    ),
    (re.compile(r"://[^/@\s\"']*@"), f"://{REDACTED}@"),
    # Keys: in an audit file, in a metric's label, in paths and in queries.
    (re.compile(r"^.*\bdata_access\b.*$", re.MULTILINE), f"data_access {REDACTED}"),
    (re.compile(r"(\bprefix=\")(?:[^\"\\]|\\.)+"), rf"\1{REDACTED}"),
    (re.compile(r"(/v1/kv/)[^\s?\"'}{]+"), rf"\1{REDACTED}"),
    (re.compile(r"([?&](?:key|prefix|start|end|cursor)=)[^\s&\"']+"), rf"\1{REDACTED}"),
    (re.compile(r"\brkv_([0-9a-z]+)_[0-9A-Za-z_-]+"), rf"rkv_\1_{REDACTED}"),  # a token's id is no secret
    # Hex or base64 that is long enough to be a secret. A cluster's id has only 32 digits.
    (re.compile(r"\b[0-9a-fA-F]{40,}\b"), REDACTED),
    (
        re.compile(r"(?<![\w/+])(?=[\w+/]*\d)(?=[\w+/]*[A-Z])(?=[\w+/]*[a-z])[A-Za-z0-9+/_]{40,}={0,2}"),
        REDACTED,
    ),
)


def redact(text: str) -> str:
    """Redacts anything that looks like a secret or a key, erring on the side of removing too much."""
    for pattern, replacement in _PATTERNS:
        text = pattern.sub(replacement, text)
    return text


def redact_settings(document: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings from TOML or the environment without secrets. Redacts the values of unknown names, and
    cuts a store's URL at `?`. No setting is itself a secret, and the files that they name are not read."""
    redacted: dict[str, Any] = {}
    for name, value in document.items():
        if name not in SETTING_BY_NAME:
            redacted[name] = REDACTED
        elif name in ("snapshots", "mirror"):
            redacted[name] = str(value).partition("?")[0]
        elif isinstance(value, list):
            redacted[name] = [_without_user(str(element)) for element in value]
        else:
            redacted[name] = _without_user(value) if isinstance(value, str) else value
    return redacted


def redact_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    return redact_settings(
        {
            name.removeprefix(ENVIRONMENT_PREFIX).lower(): value
            for name, value in environment.items()
            if name.startswith(ENVIRONMENT_PREFIX)
        }
    )


def _without_user(text: str) -> str:
    return re.sub(r"://[^/@\s]*@", f"://{REDACTED}@", text)
