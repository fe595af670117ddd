"""Executors that run each job in the caller."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class Inline:
    def run(self, name: str, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        done(job())
