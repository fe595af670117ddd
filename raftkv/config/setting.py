"""`Setting`: what a flag, its environment variable and its TOML key have in common."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from pathlib import Path
from typing import Any

from raftkv.config import ENVIRONMENT_PREFIX
from raftkv.config.kinds import SWITCH, Kind
from raftkv.errors import ConfigError, without_credentials


@dataclass(frozen=True, slots=True)
class Setting:
    """`default` is already parsed. `default_help` describes a default that depends on the machine."""

    name: str
    kind: Kind
    help: str
    default: Any = None
    default_help: str = ""
    group: str = ""

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def environment(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def required(self) -> bool:
        return self.default is MISSING

    @property
    def repeated(self) -> bool:
        return self.kind.collect is not None

    @property
    def switch(self) -> bool:
        """Whether the flag takes no value."""
        return self.kind is SWITCH

    @property
    def default_text(self) -> str:
        """The default as a user would write it, or "" if there is none."""
        if self.default_help or self.default in (None, (), MISSING):
            return self.default_help
        return self.kind.format(self.default)

    @property
    def example(self) -> str:
        """A valid value for messages: the default if a user could type it, and else the kind's example."""
        if self.switch or self.default_help:
            return self.kind.example
        return self.default_text or self.kind.example

    def parse(self, raw: object, source: str = "") -> Any:
        """Parses a value, or a list of values if the setting is repeatable.

        Raises ConfigError, which names `source` or else the flag.
        """
        source = source or self.flag
        if self.kind.collect is None:
            return self._parse_one(raw, source)
        if not isinstance(raw, list | tuple) or not raw:
            raise ConfigError(
                f"{source} must be a list that is not empty, not {without_credentials(repr(raw))}"
            )
        values = [self._parse_one(element, source) for element in raw]
        try:
            return self.kind.collect(values)
        except ValueError as error:
            raise ConfigError(f"{source}: {error}") from None

    def _parse_one(self, raw: object, source: str) -> Any:
        """TOML has numbers and booleans. They become text first, so that all sources share one parser."""
        reason = ""
        if isinstance(raw, str | int | float | Path) and raw != "":
            try:
                return self.kind.parse(str(raw).lower() if isinstance(raw, bool) else str(raw))
            except ValueError as error:
                reason = f" ({error})" if str(error) else ""
        example = self.flag if self.switch else f"{self.flag} {self.example}"
        rejected = without_credentials(f"{raw!r}{reason}")
        if self.kind.parse is Path and raw:  # It may be the file's content, such as a secret in bytes.
            rejected = f"a value of type {type(raw).__name__}"
        raise ConfigError(f"{source} must be {self.kind.expected}, not {rejected}. Example: {example}")
