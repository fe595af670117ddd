"""The type of options that take a duration."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import click

from raftkv.config.durations import Unit, parse_duration


class Duration(click.FloatRange):
    """Accepts `30s`, `5m` or `1h30m`. The bounds, the result and a plain number are in `unit`."""

    name = "duration"

    def __init__(
        self, minimum: float, maximum: float | None = None, *, min_open: bool = False, unit: Unit = "s"
    ) -> None:
        super().__init__(minimum, maximum, min_open=min_open)
        self._unit = unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = math.nan
        with suppress(ValueError):
            number = float(value)
        if math.isnan(number):
            try:
                number = parse_duration(str(value).strip(), self._unit)
            except ValueError as error:
                self.fail(f"{value!r} is {error}", param, ctx)
        return super().convert(number, param, ctx)
