"""The parameters of an operation other than its key, given in a query string or a JSON body.

Each operation lists its parameters in `parameters`. The single-key route, transactions, batch lines and the
OpenAPI document all derive from that list.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, Literal

INTEGER_MIN: Final = -(1 << 63)
INTEGER_MAX: Final = (1 << 63) - 1

Kind = Literal[
    "key",
    "bytes",
    "text",
    "integer",
    "boolean",
    "choice",
    "seconds",
    "ttl",
    "delay",
    "lease",
    "value",
    "glob",
]

_MISSING: dict[str, object] = {"boolean": False, "ttl": 0, "lease": 0}


@dataclass(frozen=True, slots=True)
class Parameter:
    """`limit` names the setting of `config/limits.py` that an integer must not exceed. It is also the
    default, unless the parameter is `unbounded`: then leaving it out means no limit."""

    name: str
    kind: Kind
    help: str
    minimum: int = 0
    maximum: int = INTEGER_MAX
    choices: tuple[str, ...] = ()
    default: str | None = None
    limit: str = ""
    unbounded: bool = False
    repeated: bool = False  # it may occur several times, and its value is a tuple
    missing: Any = field(init=False)  # the value to use if the request omits the parameter

    def __post_init__(self) -> None:
        missing = _MISSING.get(self.kind, self.default)
        if self.kind == "integer":
            missing = INTEGER_MAX if self.unbounded else int(self.default or 0)
        object.__setattr__(self, "missing", missing)


VALUE = Parameter("value", "value", "The body, which is kept with its Content-Type.")
PREV = Parameter("prev", "boolean", "Also return the previous value, as JSON.")
TTL = Parameter(
    "ttl",
    "ttl",
    "Time to live, such as `30s`, `5m` or `12h`. The key is deleted after this time unless it is "
    "overwritten. `incr` and `append` set the TTL only if they create the key.",
)
LEASE = Parameter(
    "lease", "lease", "Attach the key to this lease. The key is deleted when the lease expires or is revoked."
)
