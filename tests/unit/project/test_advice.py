"""Every alarm, every error that stops a node, and every refused peer has a test that follows its advice.
So does every failed request for which the manual names a remedy.

Such a test causes the condition, does exactly what the message and the manual say, and checks that the
problem is gone and that nothing is lost. It is marked `advice` with the names. `tests/cluster/advice.py` has
what it needs.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

from raftkv import errors
from raftkv.api.pipeline.telemetry import alarms
from raftkv.node.peers import admission, context, handshake
from scripts.generate.reference_docs.error_codes import REMEDIES

TESTS = Path(__file__).parents[2]
NOT_FOLLOWED = {
    *("store_unavailable", "value_lost"),  # The alarms `store_unreachable` and `values_lost` say what to do.
    "wrong_certificate",  # A node does not start with one, and the remedy for that error is tested.
    "too_many_leases",  # It takes a million of them.
    "token_not_found",  # The manual only explains it.
    # The remedy is to try again, here or elsewhere, which the clients in the simulation do.
    *("draining", "in_flight", "not_ready", "overloaded", "too_stale"),
}


def followed() -> set[str]:
    """Reads the marks from the source, so that it also sees the tests that this run leaves out."""
    names: set[str] = set()
    for path in TESTS.rglob("test_*.py"):
        source = path.read_text()
        functions = ast.parse(source).body if re.search(r"(?m)^@(pytest\.mark\.)?advice\(", source) else []
        for function in functions:
            for mark in getattr(function, "decorator_list", ()):
                if isinstance(mark, ast.Call) and ast.unparse(mark.func).endswith("advice"):
                    names.update(map(ast.literal_eval, mark.args))
    return names


def fatal_codes() -> set[str]:
    kinds = (
        kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, errors.Fatal)
    )
    return {kind.code for kind in (*kinds, errors.SnapshotDamaged)} - {errors.Fatal.code}


def refusal_codes() -> set[str]:
    sources = (Path(module.__file__).read_text() for module in (admission, context, handshake))
    return {code for source in sources for code in re.findall(r'\bRejection\(\s*"(\w+)"', source)} | {
        admission.DUPLICATE
    }


def test_the_advice_of_every_alarm_and_error_is_followed_by_a_test() -> None:
    expected = alarms.ALARMS.keys() | fatal_codes() | refusal_codes() | REMEDIES.keys()
    assert followed() == expected - NOT_FOLLOWED


def test_every_alarm_that_can_be_raised_is_listed() -> None:
    raised = re.findall(r'\bAlarm\(\s*"(\w+)"', Path(alarms.__file__).read_text())
    assert len(raised) > 10
    assert set(raised) <= alarms.ALARMS.keys()
