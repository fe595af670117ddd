"""Finds `RAFTKV_*` environment variables that nothing reads, which are usually typos."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from typing import Final

from raftkv.config.deprecated import DEPRECATED
from raftkv.config.setting import ENVIRONMENT_PREFIX
from raftkv.config.settings import SECRETS, SETTINGS

# Names without the prefix, which would make all of them look alike.
_KNOWN: Final = frozenset(
    {
        *(setting.name.upper() for setting in (*SETTINGS, *DEPRECATED)),
        *(name.upper() for name in ("config", *SECRETS)),
        *("ENDPOINTS", "CONTEXT", "TOKEN", "TOKEN_FILE", "CA_FILE", "CERT_FILE", "KEY_FILE"),  # for clients
        *("LOCK", "LOCK_TOKEN", "RUNNING", "RECOVERING"),  # set by `raftkv lock` and by the chart
        *("IMAGE", "CEPH_IMAGE", "PROMETHEUS_IMAGE", "COMPOSE", "DOCKER", "RELEASE"),  # for compose, scripts
        "COMPAT",  # client/compat.py
        "COMPILE",  # for pip
    }
)
# Kubernetes sets these for services whose names begin with raftkv. Compose reads RAFTKV_PORT_N1 and so on.
_KUBERNETES_SERVICE_VARIABLE: Final = re.compile(r"(\w+_)?(SERVICE_HOST|SERVICE_PORT\w*|PORT|PORT_N?\d+\w*)")


def unknown_variable_warnings(variables: Iterable[str]) -> list[str]:
    """Returns one warning for each unknown name. Values are never included, since they may be secrets."""
    warnings = []
    for variable in sorted(variables):
        name = variable.removeprefix(ENVIRONMENT_PREFIX)
        if name == variable or name in _KNOWN or _KUBERNETES_SERVICE_VARIABLE.fullmatch(name):
            continue
        suggestions = difflib.get_close_matches(name.upper(), _KNOWN, n=1)
        hint = f"; did you mean {ENVIRONMENT_PREFIX}{suggestions[0]}?" if suggestions else ""
        warnings.append(f"unknown environment variable {variable} is ignored{hint}")
    return warnings
