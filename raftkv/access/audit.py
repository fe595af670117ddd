"""The audit log: administrators' actions, refused requests and, if wanted, who used which keys. Logger
`raftkv.audit`.

    admin_action   who=ID:NAME what="METHOD TEMPLATE" status=201 revision=57 request_id=… [target=…]
    denied         who=ID:NAME or "-"  what="METHOD TEMPLATE" code=forbidden request_id=… suppressed=0
    data_access    who=ID:NAME what="METHOD TEMPLATE" writes=["a"] reads=[] status=200 revision=57 …

`what` is the route's template. Only `data_access` has keys, and only the audit file has that event. `target`
is a token's id, a member's name or a snapshot's id.

The node that carries out a request or refuses it records it: the leader for a write. A client can claim that
another node sent its request, so the node that a client asks can't be the one.

Every action is logged. Refusals are limited to `DENIALS_A_SECOND` for each token, and for all strangers
together, because anyone can cause them and fill the disk. So nobody can hide another one's refusals behind
their own. `suppressed` counts the ones that the same caller had and that were left out.
"""

from __future__ import annotations

import hmac
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Literal

from raftkv.access.audit_file import AuditFile
from raftkv.errors import NotAudited, RaftkvError
from raftkv.kv.machine import beginning
from raftkv.kv.operations.operation import KeyRole
from raftkv.kv.tokens import Token

log = logging.getLogger("raftkv.audit")

Recorded = Literal["admin", "writes", "all"]

DENIALS_A_SECOND = 10
NOBODY = "-"


class Touched:
    """The keys and prefixes that a request reads and writes. It asks for permission to each of them, so this
    poses as a caller that may do everything."""

    def __init__(self) -> None:
        self.reads: dict[bytes, None] = {}
        self.writes: dict[bytes, None] = {}

    def may(self, role: KeyRole, key: bytes) -> bool:
        return True

    may_all = may

    def check_key(self, role: KeyRole, key: bytes) -> None:
        (self.reads if role == "read" else self.writes)[key] = None

    check_range = check_key

    def check_between(self, role: KeyRole, start: bytes, end: bytes | None) -> None:
        self.check_key(role, beginning(start, end))

    def check_writes(self) -> None: ...
    def check_admin(self) -> None: ...
    def check_cluster(self) -> None: ...
    def check_operator(self) -> None: ...
    def check_token(self, token: Token) -> None: ...


class Audit:
    """`denials` counts all refused requests by error code, logged or not.

    `recorded`: whose keys are recorded: nobody's, those of writes, or of reads too. They go to `file`; under
    a `key`, only their HMAC-SHA256 does. `required`: what can't be recorded is refused."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        *,
        file: AuditFile | None = None,
        recorded: Recorded = "admin",
        key: bytes | None = None,
        required: bool = False,
    ) -> None:
        self.file = file
        self.writes = recorded != "admin"
        self.reads = recorded == "all"
        self._key = key
        self._required = required
        self._clock = clock
        self._second = 0
        self._written: Counter[str] = Counter()  # in this second, by caller
        self._suppressed: Counter[str] = Counter()
        self.denials: Counter[str] = Counter()
        self.actions = 0

    @property
    def failure(self) -> str:
        """Why the audit file can't be written. Empty if it can, or if there is none."""
        return "" if self.file is None else self.file.failure

    def check(self) -> None:
        """Call this before anything is done that must be recorded. Raises NotAudited."""
        file = self.file
        if self._required and file is not None and (file.failure or file.is_full):
            raise NotAudited(
                f"this request has to be recorded, and this node can't write its audit file "
                f"({file.failure or 'the disk is too slow'}); nothing was done"
            )

    def check_touched(self, touched: Touched) -> None:
        """Raises NotAudited."""
        if touched.writes or (self.reads and touched.reads):
            self.check()

    def touched(
        self, who: str, what: str, touched: Touched, *, status: int, revision: int, request_id: str
    ) -> None:
        """A request with these keys was answered, successfully or not."""
        file, writes, reads = self.file, touched.writes, touched.reads if self.reads else ()
        if file is not None and (writes or reads):
            used = self._shown(writes), self._shown(reads)
            file.add(file.access_line(who, what, *used, status, revision, request_id))

    def _shown(self, keys: Collection[bytes]) -> Sequence[str]:
        if not keys:
            return ()
        if self._key is not None:
            return [hmac.digest(self._key, each, "sha256").hex() for each in keys]
        return [each.decode(errors="backslashreplace") for each in keys]

    def done(
        self, who: str, what: str, *, status: int, revision: int, request_id: str | None, target: str = ""
    ) -> None:
        """An administrator's request was answered, successfully or not."""
        self.actions += 1
        event = 'admin_action who=%s what="%s" status=%d revision=%d request_id=%s'
        values = (who, what, status, revision, request_id)
        if target:
            self.record(logging.INFO, event + " target=%s", *values, target)
        else:
            self.record(logging.INFO, event, *values)

    def denied(self, who: str, what: str, error: RaftkvError, request_id: str | None) -> None:
        self.denials[error.code] += 1
        second = int(self._clock())
        if second != self._second:
            self._second = second
            self._written.clear()
        if self._written[who] >= DENIALS_A_SECOND:
            self._suppressed[who] += 1
            return
        self._written[who] += 1
        self.record(
            logging.WARNING,
            'denied who=%s what="%s" code=%s request_id=%s suppressed=%d',
            who,
            what,
            error.code,
            request_id,
            self._suppressed.pop(who, 0),
        )

    def record(self, level: int, event: str, *values: object) -> None:
        """Writes an event to the log and to the audit file. The file is not a handler of the logger, because
        the nodes of one process share their loggers, and an application may have turned them off."""
        log.log(level, event, *values)
        if self.file is not None:
            self.file.handle(log.makeRecord(log.name, level, __file__, 0, event, values, None))
