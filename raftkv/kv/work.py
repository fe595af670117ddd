"""Counts the keys that a transaction would visit, for `--transaction-keys-max`. No I/O.

An operation's own estimate, `range_keys`, is cheap but assumes the worst case. A transaction may do far less:
its comparisons end at the first that is false, only one branch runs, and a range that it has deleted is empty
afterwards. So before a transaction is rejected, a dry run compares and deletes on a copy of the keys. Reads
are counted without being run.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from raftkv.kv.machine import Machine
from raftkv.kv.operations import DeleteRange, RangeCompare, RangeTransaction, Step, Transaction
from raftkv.kv.operations.compare import Extremes
from raftkv.kv.table import Block


def visited_keys(transaction: Transaction, copy: Machine, limit: int) -> int:
    """Counts in the units of `range_keys`, and may stop once the count exceeds `limit`. It changes `copy`,
    which must have the offloaded values that the comparisons need."""
    comparisons = _Comparisons(copy, limit)
    steps = list(comparisons.chosen_steps(transaction))  # As in `apply`, all branches are chosen first.
    keys = comparisons.keys
    for step in steps:
        keys += step.range_keys(copy)
        if keys > limit:
            break
        if isinstance(step, DeleteRange):
            step.apply(copy, copy.revision)
    return keys


@dataclass(frozen=True, slots=True)
class _Outcome:
    holds: bool
    keys: int  # those that were compared, up to the end of the block that decided the result


class _Comparisons:
    """Evaluates comparisons, and counts their keys. Beyond the limit, every range comparison is false."""

    def __init__(self, machine: Machine, limit: int) -> None:
        self.keys = 0
        self._machine = machine
        self._limit = limit
        self._extremes = Extremes(machine.items)
        self._known: dict[RangeCompare, _Outcome] = {}

    def chosen_steps(self, transaction: Transaction) -> Iterator[Step]:
        """Yields the operations that would run, including those of nested transactions."""
        ranges = transaction.ranges if isinstance(transaction, RangeTransaction) else ()
        # The method of the base class compares only the single keys, which leaves the ranges to be counted.
        succeeded = Transaction.holds(transaction, self._machine) and all(map(self._holds, ranges))
        for step in transaction.success if succeeded else transaction.failure:
            if isinstance(step, Transaction):
                yield from self.chosen_steps(step)
            else:
                yield step

    def _holds(self, compare: RangeCompare) -> bool:
        if self.keys > self._limit:
            return False
        outcome = self._known.get(compare)
        if outcome is None:
            outcome = self._known[compare] = self._evaluate(compare)
        self.keys += compare.weighted(outcome.keys)
        return outcome.holds

    def _evaluate(self, compare: RangeCompare) -> _Outcome:
        keys = 0

        def counted_blocks() -> Iterator[Block]:
            nonlocal keys
            for block in self._machine.items.blocks(compare.start, compare.end):
                keys += len(block)
                yield block

        holds = compare.holds(counted_blocks(), self._machine, self._extremes)
        return _Outcome(holds, keys)
