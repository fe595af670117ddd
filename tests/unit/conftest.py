"""Checks the log events of consensus in whichever test causes them. Many are too rare for a real cluster."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator

import pytest

LOGGERS = ("raftkv.raft", "raftkv.snapshot", "raftkv.node.peers")


class _EventChecker(logging.Handler):
    """An event has a name, and then fields with values. Only the leader may be unknown."""

    def __init__(self) -> None:
        super().__init__()
        self.malformed: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if not re.match(r"[a-z_]+ [a-z_]+=", text) or re.search(r'(?<! leader)="?(None\b|%)', text):
            self.malformed.append(text)


@pytest.fixture(autouse=True)
def well_formed_events() -> Iterator[None]:
    checker = _EventChecker()
    levels = {logger: logger.level for logger in map(logging.getLogger, LOGGERS)}
    for logger in levels:
        logger.addHandler(checker)
        logger.setLevel(logging.DEBUG)
    yield
    for logger, level in levels.items():
        logger.removeHandler(checker)
        logger.setLevel(level)
    assert checker.malformed == []
