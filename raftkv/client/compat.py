"""`RAFTKV_COMPAT`: the behaviours of earlier releases that contradict a later release's.

A program that worked with one release works with all later ones. In seven cases no behaviour can keep that
promise, because two published releases disagree. The later release's behaviour is then the default, and
`RAFTKV_COMPAT=0.2` or `0.1` lets a program that was written for the earlier release run unchanged.

This list never grows: a new behaviour comes as an option or a warning. It lives in the client because the
client is also packaged alone.
"""

import os
from collections.abc import Mapping
from enum import Enum
from typing import Final

VARIABLE: Final = "RAFTKV_COMPAT"
RELEASES: Final = ("0.1", "0.2")  # oldest first


class Compat(Enum):
    """An earlier behaviour, and the last release that had it."""

    UNQUOTED_ROWS = "0.1", "`kv get --prefix` does not quote tabs and line breaks."
    ENDLESS_ATTEMPTS = "0.1", "By default, a queue retries a job indefinitely and has no dead letters."
    PARTIAL_IMPORT = "0.2", "If the cluster rejects a key, `kv import` still writes the others."
    UNTYPED_VALUES = "0.2", "`kv import` records no data types, so exports contain only strings."
    NDJSON_EXPORT = "0.2", "`kv export --file` writes NDJSON by default, regardless of the extension."
    HEALTHY_NEAR_QUOTA = "0.2", "`/health` succeeds just below the quota."
    LIVE_RESULTS = "0.2", "A replicated call returns the original result instead of a copy or future."

    def __init__(self, last_release: str, description: str) -> None:
        self.last_release = last_release
        self.description = description

    def enabled(self, variables: Mapping[str, str] = os.environ) -> bool:
        """Raises ValueError like `requested`."""
        return self in requested(variables)


def requested(variables: Mapping[str, str]) -> frozenset[Compat]:
    """Returns the behaviours that the variable asks for. Raises ValueError if it names an unknown release."""
    text = variables.get(VARIABLE, "").strip()
    if not text:
        return frozenset()
    release = text.removesuffix(".0")
    if release not in RELEASES:
        raise ValueError(
            f"{VARIABLE} is {text!r}; expected {' or '.join(RELEASES)}. Later releases need no value"
        )
    since = RELEASES[RELEASES.index(release) :]
    return frozenset(behaviour for behaviour in Compat if behaviour.last_release in since)
