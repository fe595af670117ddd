"""The rule of the gate: a later release may only add to what an earlier one offered.

Both sides are JSON documents.

- An object keeps all its keys, a list keeps all its elements, and any other value stays equal.
- A list under the key "requires" may only shrink.
- A number whose key ends in "minimum" may fall or go, and one whose key ends in "maximum" may rise or go.
- A number under the key "about" stays within a factor of 1.5.
- null means "not observed", and is compatible with everything.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from typing import Any


def assert_compatible(recorded: Any, current: Any, exceptions: Sequence[str]) -> None:
    """`exceptions` are patterns for the differences that are allowed. Each must match one."""
    found = list(incompatibilities(recorded, current))
    breaks = [fact for fact in found if not any(re.search(pattern, fact) for pattern in exceptions)]
    assert not breaks, "\n".join(["this breaks programs of the release:", *breaks])
    unused = [pattern for pattern in exceptions if not any(re.search(pattern, fact) for fact in found)]
    assert not unused, f"these exceptions are not needed: {unused}"


def incompatibilities(recorded: Any, current: Any, path: str = "") -> Iterator[str]:
    """Yields one sentence for each thing that `recorded` offers and `current` does not."""
    if recorded is None or current is None:
        return
    if isinstance(recorded, dict) and isinstance(current, dict):
        for key, value in recorded.items():
            if allowed := _range_for(key, value):
                if key in current and not allowed[0] <= current[key] <= allowed[1]:
                    yield f"{path}{key} was {value}, is {current[key]}"
            elif key not in current:
                yield f"{path}{key} is gone"
            elif key == "requires" and value is not None:
                yield from (f"{path}{item} is now required" for item in current[key] if item not in value)
            else:
                yield from incompatibilities(value, current[key], f"{path}{key} > ")
    elif isinstance(recorded, list) and isinstance(current, list):
        yield from (f"{path}{item} is gone" for item in recorded if item not in current)
    elif recorded != current:
        yield f"{path}was {recorded!r}, is {current!r}"


def _range_for(key: str, value: Any) -> tuple[float, float] | None:
    if not isinstance(value, int | float):
        return None
    ranges = {
        "minimum": (-math.inf, value),
        "maximum": (value, math.inf),
        "about": (value / 1.5, value * 1.5),
    }
    return ranges.get(key.rpartition(" ")[2])
