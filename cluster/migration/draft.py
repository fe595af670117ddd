"""A translation of etcd's settings, and the draft on which the steps of `translation.py` work. PURE."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any, Final

from cluster.migration.etcd_settings import EtcdSettings
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError

OFF: Final = ("", "false", "f", "0")  # the values of a setting that is turned off, in lower case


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


class Draft:
    """Each step takes some of etcd's settings out of `remaining`, and adds their translation to `result`."""

    def __init__(self, etcd: EtcdSettings) -> None:
        self.remaining = {name: value for name, value in etcd.items() if value}
        self.result = Translation()
        self.settings = self.result.settings  # the same dict, for short

    def take(self, name: str, default: str = "") -> str:
        """Returns a setting of etcd, and marks it as handled, so that it is not reported as left out."""
        return self.remaining.pop(name, default)

    def set(self, source: str, key: str, value: str | list[str]) -> bool:
        """Returns False, and leaves out etcd's setting `source`, if raftkv does not accept the value."""
        try:
            SETTING_BY_NAME[key].parse(value)
        except ConfigError as error:
            self.result.left_out[source] = str(error)
            return False
        self.settings[key] = int(value) if isinstance(value, str) and value.isdigit() else value
        return True


def parse_number(name: str, text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ValueError(f"{name} must be a number, not {text!r}")
    return int(text)
