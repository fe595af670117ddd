"""One key: `/v1/kv/{key}`, and `/v1/kv?key=`.

`answer_read` and `answer_write` make the answers. There are two ways to them:

- A plain request (`KeyCall`) is answered by callbacks, because a task would cost more than everything else.
- Anything longer has a task and one of the functions below: a large or unfinished body, a long poll, an
  earlier revision, a lease, a lock, several revisions in If-Match.

`KeyCall.read` and `KeyCall.write` decide which way it is. The second way reports everything that is wrong
with a request.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from raftkv.access.guard import Unverified
from raftkv.api.reads import has_changed, not_changed, reach
from raftkv.api.request import Call, no_body, value_of
from raftkv.api.routes import BY_TEMPLATE, KEY_TEMPLATE, POSTED, WRITES
from raftkv.api.writes import write
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, NotLeader, RaftkvError
from raftkv.kv import record
from raftkv.kv.operations import Delete, KeyWrites, Put
from raftkv.kv.operations.delete import Deleted
from raftkv.kv.operations.parameter import VALUE
from raftkv.kv.operations.put import Written
from raftkv.model import Applied, Result
from raftkv.service.idempotency import keyed
from raftkv.service.kv_service import LONG_BYTES, KVService
from raftkv.service.past import record_then
from raftkv.service.reads import LINEARIZABLE, Freshness
from raftkv.wire.parsing import (
    NO_READ_CONDITIONS,
    ReadConditions,
    check_key,
    decoded,
    parse_query,
    read_conditions,
    route_of,
    shown,
    stored_content_type,
    write_conditions,
)
from raftkv.wire.problems import KeyNotFound, refusal
from raftkv.wire.request_head import or_none
from raftkv.wire.responses import (
    Answer,
    encode_json,
    envelope,
    item_answer,
    json_answer,
    result_body,
    value_answer,
    written_answer,
)

# --- answers ---------------------------------------------------------------------------------------------


def answer_read(
    service: KVService,
    key: bytes,
    found: record.Record | None,
    conditions: ReadConditions,
    *,
    as_json: bool,
    revision: int | None = None,
) -> Answer:
    """The answer to a read. `found` is the key's record at `revision`, or now. Raises KeyNotFound,
    ConditionFailed."""
    if found is None:
        raise KeyNotFound(f"no key {shown(key)} at revision {revision or service.machine.revision}")
    plain = record.revision_and_value(found)
    if plain is not None and conditions is NO_READ_CONDITIONS and not as_json:
        return value_answer(plain[0], plain[1])
    item = record.item(key, found)
    if conditions.is_not_modified(item.mod_revision):
        return not_changed(item.mod_revision)
    if not as_json:
        return item_answer(item)
    body = envelope(item)
    left_ms = service.lease_left_ms(item.lease) if item.lease and revision is None else None
    if left_ms is not None:
        body["expires_in_ms"] = left_ms
    return json_answer(200, body, ("ETag", f'"{item.mod_revision}"'))


def answer_write(result: Result, *, prev: bool = False) -> Answer:
    """Raises the result's error if nothing was written."""
    if type(result) is Written and not prev:
        return written_answer(201 if result.created else 200, result.revision)
    error = refusal(result)
    if error is not None:
        raise error
    status = 201 if isinstance(result, Written) and result.created else 200
    revision = getattr(result, "revision", None)
    tags = () if revision is None or isinstance(result, Deleted) else (("ETag", f'"{revision}"'),)
    return Answer(status, encode_json(result_body(result, prev=prev)), headers=tags)


# --- in a task -------------------------------------------------------------------------------------------


async def get_key(call: Call) -> Answer:
    key = key_of(call)
    conditions = read_conditions(call.headers)
    await no_body(call)
    await reach(call, is_long=call.service.has_long_value(key))
    if not await has_changed(call, key, key + b"\0"):
        found = call.service.machine.lookup(key)
        return not_changed(0 if found is None else record.mod_revision(found))
    revision = call.query.get("revision")
    if revision is None:
        found = call.service.machine.lookup(key)
    else:
        found = await record_then(lambda: call.service.machine, revision, key)
    as_json = call.query.get("format") == "json"
    return answer_read(call.service, key, found, conditions, as_json=as_json, revision=revision)


async def write_key(call: Call) -> Answer:
    """`PUT`, `DELETE`, and `POST` with `op`. The file of each operation says what it takes."""
    kind = operation_of(call)
    key = key_of(call)
    conditions = write_conditions(call.headers, call.query)
    given = await given_of(call, kind)
    command = kind.of(key, conditions.condition, given, call.limits)
    size = len(given.get("value", b""))
    if size > LONG_BYTES:
        await call.write_turn()
    result = await write(call, command, conditions, size)
    return answer_write(result, prev=given.get("prev", False))


def operation_of(call: Call) -> type[KeyWrites]:
    if call.method != "POST":
        return WRITES[call.method.lower()]
    op = call.query.get("op")
    if op is None:
        raise BadRequest(f"query parameter op: it is missing; allowed is op={' or op='.join(POSTED)}")
    kind = POSTED[op]
    for other in POSTED.values():
        for each in other.takes:
            if each.name in call.query and each not in kind.takes:
                raise BadRequest(
                    f"query parameter {each.name}: op={op} does not take it; allowed with op={other.name}"
                )
    return kind


async def given_of(call: Call, kind: type[KeyWrites]) -> dict[str, Any]:
    """What the request says, as arguments for the operation."""
    given = {each.name: call.query.get(each.name, each.missing) for each in kind.takes}
    if VALUE in kind.takes:
        what = "header Content-Type"
        given["content_type"] = stored_content_type(call.headers.get("Content-Type"), what, call.limits)
        given["value"] = await value_of(call)
    else:
        example = "".join(f"&{each.name}={each.default}" for each in kind.takes)
        posted = f"the rest goes into the query, as in ?op={kind.name}{example}"
        await no_body(call, posted if call.method == "POST" else "allowed is none")
    return given


def key_of(call: Call) -> bytes:
    """The key from the path, or from `?key=`, which was checked before."""
    if call.rest is None:
        key: bytes = call.query["key"]
        return key
    return path_key(call.rest, call.limits)


def path_key(rest: bytes, limits: Limits) -> bytes:
    """Raises BadRequest, KeyTooLarge."""
    return check_key(decoded(rest, "path: key"), "path: key", limits)


# --- without a task --------------------------------------------------------------------------------------

# Parameters that need no task. A request with any other parameter gets one.
_PLAIN: Final = frozenset(
    {"timeout", "prev", "if_revision", "format", "consistency", "min_revision", "max_staleness_ms"}
)


class Query:
    """A parsed query, and what it means for one key."""

    __slots__ = ("as_json", "freshness", "plain", "prev", "said", "stale", "timeout_s", "values")

    def __init__(self, values: dict[str, Any], limits: Limits) -> None:
        self.values = values
        self.timeout_s: float = values.get("timeout", limits.timeout_seconds)
        self.prev: bool = values.get("prev", False)
        self.as_json = values.get("format") == "json"
        self.freshness = Freshness(
            values.get("consistency", LINEARIZABLE.consistency),
            values.get("min_revision"),
            values.get("max_staleness_ms"),
        )
        self.stale = self.freshness.consistency == "stale"
        contradicts = self.freshness.max_staleness_ms is not None and not self.stale
        self.plain = not contradicts and _PLAIN.issuperset(values)
        self.said = f"Raftkv-Consistency: {self.freshness.consistency}\r\n"


class Queries:
    """A cache of parsed queries by their bytes: the same few come again and again."""

    QUERIES_MAX = 1024
    QUERY_BYTES_MAX = 128

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._known: dict[tuple[str, bytes], Query] = {}
        self.none = Query({}, limits)

    def find(self, method: str, query: bytes) -> Query:
        """Raises BadRequest."""
        found = self._known.get((method, query))
        if found is None:
            route = BY_TEMPLATE[KEY_TEMPLATE]["GET" if method == "HEAD" else method]
            found = Query(parse_query(query, route.by_name, self._limits), self._limits)
            if len(query) <= self.QUERY_BYTES_MAX:
                if len(self._known) >= self.QUERIES_MAX:
                    self._known.clear()
                self._known[method, query] = found
        return found


NO_QUERY: Final = Query({}, Limits())


class KeyCall(Call, gc=False):
    """A request for one key that has arrived completely. `read` and `write` begin to answer it. False: it
    needs a task, and nothing was done."""

    key: bytes = b""
    asked: Query = NO_QUERY
    is_reached: bool = False  # it can be answered, once the calls before it are
    has_turn: bool = False  # see `scheduler.py`

    @property
    def cause(self) -> bytes:
        return self.key

    def read(self) -> bool:
        head, server, asked = self.head, self.connection.server, self.asked
        service = server.service
        if head.length or head.read_conditions is None:
            return False
        freshness = asked.freshness
        if freshness.min_revision is not None and freshness.min_revision > service.machine.revision:
            return False
        if server.guarded and not self._is_admitted():
            return False
        self.extra = asked.said
        self._reach()
        return True

    def _reach(self) -> None:
        """Calls `_reached`, at once or later."""
        service, asked = self.connection.server.service, self.asked
        if service.reach_soon(asked.freshness, self._reached, timeout_s=asked.timeout_s):
            self._reached(None)

    def _look_up(self) -> record.Record | None:
        return self.connection.server.service.machine.lookup(self.key)

    def _reached(self, error: RaftkvError | None) -> None:
        """The state here is fresh enough for the read, or `error` says why it is not."""
        if error is not None:
            self.refuse(error)
        elif self.connection.is_next(self):
            self._answer_read()
        else:
            self.is_reached = True

    def answer_in_turn(self) -> Answer | None:
        if self.is_reached:
            self.is_reached = False
            self._answer_read()
        return self.answer

    def _answer_read(self) -> None:
        try:
            server = self.connection.server
            if server.guarded:
                server.admission.still(self.caller)
            service, asked, conditions = server.service, self.asked, self.head.read_conditions
            assert conditions is not None
            found = self._look_up()
            if found is not None and len(found) > LONG_BYTES and not self.has_turn:
                server.start(self._answer_in_its_turn())
            else:
                if asked.stale:
                    self.add_header("Raftkv-Applied-Revision", str(service.machine.revision))
                self.reply(answer_read(service, self.key, found, conditions, as_json=asked.as_json))
        except Exception as refused:  # noqa: BLE001  # the edge: whatever it is, the client is told
            self.refuse(refused)

    async def _answer_in_its_turn(self) -> None:
        self.timeout_s = self.asked.timeout_s
        try:
            await self.turn()
        except Exception as refused:  # noqa: BLE001  # as above
            self.refuse(refused)
        else:
            self.has_turn = True
            self._answer_read()

    def write(self) -> bool:
        head, server, asked, value = self.head, self.connection.server, self.asked, self.value
        service, conditions = server.service, head.write_conditions
        if asked.values:
            conditions = or_none(lambda: write_conditions(head.headers, asked.values))
        if conditions is None or conditions.revisions:
            return False
        command: Put | Delete
        if self.endpoint.method == "PUT":
            if head.content_type is None or len(value) > server.limits.value_bytes_max:
                return False
            command = Put(self.key, value, head.content_type, conditions.condition, asked.prev)
        elif value:
            return False
        else:
            command = Delete(self.key, conditions.condition, asked.prev)
        leads = service.leads
        if not leads and server.requests.spans is not None:
            return False  # it may be passed on, and its span has to begin before that
        if server.guarded and not self._is_admitted():
            return False
        if head.idempotency_key is not None:
            command = keyed(command, head.idempotency_key, owner=self.owner)
        if leads or route_of(head.headers, server.route) != "forward":
            service.write_soon(
                (command,),
                self._applied,
                timeout_s=asked.timeout_s,
                size_bytes=len(value),
                owner=self.caller.id,
            )
        else:
            self.pass_on()
        return True

    def _applied(self, outcome: Sequence[Applied] | RaftkvError) -> None:
        if isinstance(outcome, RaftkvError):
            self.refuse(outcome)
            return
        try:
            (applied,) = outcome
            if applied.replayed:
                self.add_header("Raftkv-Replayed", "true")
            self.reply(answer_write(applied.result, prev=self.asked.prev))
        except Exception as refused:  # noqa: BLE001  # the edge, as above
            self.refuse(refused)

    def _is_admitted(self) -> bool:
        """False: the token must be verified first. Raises Unauthenticated, RateLimited, Forbidden,
        NotAudited."""
        admission = self.admission
        try:
            self.caller = admission.known_caller(self.head, self.connection.certificate)
        except Unverified:
            return False
        if self.caller is not self.connection.caller:
            self.connection.identified(self)
        admission.admit(self.caller, self.route, self.key, self.asked.values)
        self.touched = admission.touched(self.route, self.key, self.asked.values)
        return True

    def reply(self, answer: Answer) -> None:
        if answer.status == 429 and "Raftkv-Forwarded-By" not in self.headers:
            self.connection.rest()  # only on the node that the client is connected to, not on the leader
        if self.touched is not None:
            self.record(answer.status)
        self.answer = answer
        self.connection.answered()

    def refuse(self, error: Exception) -> None:
        """If the leader was lost before the write was in its log, the write may go on to the next leader."""
        if not isinstance(error, NotLeader) or self.connection.gone:
            Call.refuse(self, error)
            return
        answer = self.connection.server.elsewhere(self, error)
        if answer is None:
            self.pass_on()
        else:
            self.reply(answer)

    def pass_on(self) -> None:
        """Passes the write on to the leader, once everything before it is answered. So writes keep their
        order, even if some are repeated."""
        self.rest = self.line[3]
        self.query = self.asked.values
        self.timeout_s = self.asked.timeout_s
        self.passes_on = self.to_pass_on = True
        self.connection.pass_on_first()
