"""A hash of a value that is the same in every process in which the value is equal. No I/O.

Equal values can have different encodings: the order of a set depends on the hash seed, a dict may have been
filled from a set, and a constant is shared in one process and copied in another. A fingerprint ignores order
where `==` does, and ignores sharing. Unlike `==`, it tells types apart: 1, 1.0 and True all differ.

Values may have cycles, so hashes can't be computed from the leaves up. Instead each container is hashed with
the previous hashes of its children, in rounds, until a round tells no more containers apart. This is known as
colour refinement.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from raftkv.objects.state.codec import DEPTH_MAX, reduce_instance

ROUNDS_MAX: Final = 2 * DEPTH_MAX  # each round looks one level deeper


@dataclass(frozen=True, slots=True)
class _Container:
    """Each row has the parts of one item: the text of a scalar, or the number of another container."""

    label: str
    rows: list[list[str | int]]
    is_ordered: bool

    def hash(self, hashes: list[str]) -> str:
        rows = [
            ",".join([part if isinstance(part, str) else hashes[part] for part in row]) for row in self.rows
        ]
        return _hash([self.label, *(rows if self.is_ordered else sorted(rows))])


def fingerprint(value: object, is_not_data: Callable[[object], bool] = lambda _: False) -> str:
    """Returns the hash. The value's types need not be listed in `Replica(types=...)`. Raises TypeError if the
    value is not data: if it contains a part that `is_not_data`, or one that can't be copied, such as a
    function or a lock."""
    containers = _containers_in((value,), is_not_data)
    hashes, distinct = [""] * len(containers), 0
    for _ in range(ROUNDS_MAX):
        hashes = [container.hash(hashes) for container in containers]
        before, distinct = distinct, len(set(hashes))
        if distinct == before:
            break
    return _hash([hashes[0], *sorted(set(hashes))])


def is_cached_property(kind: type, name: object) -> bool:
    """Such an attribute appears when a process reads it, so it is not part of the state."""
    return isinstance(name, str) and isinstance(getattr(kind, name, None), cached_property)


def _containers_in(root: object, is_not_data: Callable[[object], bool]) -> list[_Container]:
    """Returns the containers that can be reached from `root`, by number. The root is the first."""
    found, numbers = [root], {id(root): 0}

    def part_for(value: Any) -> str | int:
        if value is None or type(value) in (bool, float, str, bytes):
            return ascii(value)
        if type(value) is int:
            return hex(value)
        if isinstance(value, type):
            return f"<{value.__qualname__}>"
        if is_not_data(value):
            raise TypeError(f"{type(value).__qualname__} is not data")
        if id(value) not in numbers:
            numbers[id(value)] = len(found)
            found.append(value)
        return numbers[id(value)]

    containers = []
    for value in found:  # grows meanwhile
        rows, is_ordered = _rows_of(value)
        parts = [[part_for(item) for item in row] for row in rows]
        containers.append(_Container(type(value).__qualname__, parts, is_ordered))
    return containers


def _rows_of(value: Any) -> tuple[Iterable[Iterable[Any]], bool]:
    """Returns a container's content, and whether the order of the rows matters."""
    kind = type(value)
    if kind in (list, tuple):
        return [value], True
    if kind is dict:
        return value.items(), False
    if kind in (set, frozenset):
        return ([member] for member in value), False
    try:
        _, arguments, state, items, pairs = reduce_instance(value)
    except Exception as error:  # a class may refuse with any error
        raise TypeError(f"{kind.__qualname__} is not data") from error
    if isinstance(value, set | frozenset):
        arguments = [set(value)]
    if type(state) is dict:
        state = {name: item for name, item in state.items() if not is_cached_property(kind, name)} or None
    mapping = list(pairs) if isinstance(value, OrderedDict) else dict(pairs)
    return [arguments, [state], items, [mapping]], True


def _hash(lines: list[str]) -> str:
    return "#" + hashlib.blake2b("\n".join(lines).encode(), digest_size=12).hexdigest()
