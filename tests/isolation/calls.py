"""Random requests for every route and RPC. A method of `Generator` has the name of the route that it covers.

Administrative routes need no method, because a restricted token must be denied whatever it sends.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple
from urllib.parse import quote

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import OBSERVE, WATCH, methods
from raftkv.api.etcd.transport.gateway import VERSIONS
from raftkv.api.pipeline.routes import ROUTES
from raftkv.api.rest.keyspace.ranges import ListedRange
from raftkv.kv.glob import Glob
from raftkv.kv.machine import Machine
from raftkv.kv.prefixes import beginning, prefix_end
from raftkv.model import Item
from raftkv.service.lock_queue import claims
from tests.isolation.teams import FOREIGN_LEASES, KEYS, NAMES, OWN_LEASES, TTL_MS, Team, value_of

NODES = ("leader", "follower that forwards commands", "follower that relays requests")
VALUE_BYTES_MAX = 70_000  # A longer value is uploaded to the store.
TTL_S = TTL_MS // 1000

Fields = dict[str, Any]


class Rpc(NamedTuple):
    path: str
    json: tuple[str, ...]
    request: Any
    response: Any

    @property
    def gateway_paths(self) -> list[str]:
        return [version + path for version in VERSIONS for path in self.json]


RPCS = {
    "rpc" + re.sub("[A-Z]", r"_\g<0>", rpc.path.rpartition("/")[2]).lower(): rpc
    for rpc in (
        *(
            Rpc(
                each.path,
                tuple(each.json.split()),
                each.request,
                getattr(pb, f"{each.name}Response", each.response),
            )
            for each in methods()
        ),
        Rpc(WATCH, ("/watch",), pb.WatchRequest, pb.WatchResponse),
        Rpc(OBSERVE, ("/election/observe",), pb.LeaderRequest, pb.LeaderResponse),
    )
}
_RPC_OF_PATH = {path: name for name, rpc in RPCS.items() for path in (rpc.path, *rpc.gateway_paths)}
# Everything that a node serves. All paths of an RPC count as one route.
SERVED = {
    _RPC_OF_PATH.get(route.template, route.name): route
    for route in (*ROUTES, *(route for route, _ in etcd_api().handlers))
}
ADMINISTRATIVE = {name for name, route in SERVED.items() if route.access in ("operator", "cluster")}
# No argument of these routes selects any data, so they are sent without arguments.
WITHOUT_ARGUMENTS = {
    *("status", "limits", "cluster", "metrics", "openapi", "docs", "console", "console_file"),
    *("livez", "readyz", "startupz", "list_tokens", "get_own_token", "get_client_usage"),
    *("etcd.version", "etcd/health", "etcd/livez/serializable_read", "etcd/readyz/serializable_read"),
    *("etcd/readyz/linearizable_read", "etcd/readyz/data_corruption", "etcd/readyz/non_learner"),
    *("rpc_lease_leases", "rpc_member_list", "rpc_status", "rpc_alarm", "rpc_auth_status", "rpc_check"),
}


@dataclass
class Call:
    route: str
    node: str
    is_http2: bool
    method: str
    target: str
    body: bytes | None = None
    headers: dict[str, str] = field(default_factory=dict)
    message: Any = None  # Only an RPC has one.
    is_multiplexed: bool = False  # whether it travels in `/v1/multiplex`, and is judged as if it did not
    # What the request names, which is what the audit log may name. A range counts as its common prefix.
    keys: set[bytes] = field(default_factory=set)
    prefixes: set[bytes] = field(default_factory=set)
    locks: set[bytes] = field(default_factory=set)
    leases: set[int] = field(default_factory=set)


class Generator:
    """Makes requests. It looks at one cluster's `machine`, so it can guess others' fencing tokens."""

    def __init__(self, random: Random, team: Team, machine: Machine) -> None:
        self._random = random
        self._team = team
        self._machine = machine
        self._serial = 0x1000

    def call(self, name: str) -> Call:
        route, self._serial = SERVED[name], self._serial + 1
        target = re.sub(r"\{\w+\}", "main.js" if name == "console_file" else "1", route.template)
        call = self._call = Call(name, self._any(*NODES), self._chance(0.2), route.method, target)
        fields = {} if name in ADMINISTRATIVE | WITHOUT_ARGUMENTS else getattr(self, name)()
        if rpc := RPCS.get(name):
            call.message = rpc.request(**fields)
            call.target = self._any(*rpc.gateway_paths) if rpc.json and self._chance(0.5) else rpc.path
        return call

    # The parts of a request.

    def _any(self, *choices: Any) -> Any:
        return self._random.choice(choices)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _some(self, **options: Any) -> Fields:
        """Returns a few of the options. One that is a function is called only if it is chosen."""
        chosen = {name: value for name, value in options.items() if self._chance(0.25)}
        return {name: value() if callable(value) else value for name, value in chosen.items()}

    def _often_own(self, choices: tuple[bytes, ...], suffix: bytes = b"") -> bytes:
        own = [each for each in choices if self._team.knows(each + suffix)]
        return self._any(*(own if own and self._chance(0.5) else choices))

    def _key(self) -> bytes:
        self._call.keys.add(key := self._often_own(KEYS))
        return key

    def _prefix(self) -> bytes:
        prefix = self._often_own((b"", b"s", *NAMES, *(name + b"/" for name in NAMES)))
        self._call.prefixes.add(prefix)
        return prefix

    def _bounds(self) -> Fields:
        """The range may be reversed, or have no end."""
        start, end = sorted((self._often_own(KEYS), self._often_own(KEYS)), reverse=self._chance(0.2))
        end = self._any(end, end, prefix_end(start), b"")
        self._call.prefixes.add(beginning(start, end or None))
        return {"start": start, "end": end} if end else {"start": start}

    def _range(self) -> Fields:
        return {"prefix": self._prefix()} if self._chance(0.6) else self._bounds()

    def _key_or_range(self) -> Fields:
        return {"key": self._key()} if self._chance(0.4) else self._range()

    def _glob(self) -> bytes:
        return self._prefix() + self._any(b"*", b"**", b"*/a")

    def _lock(self) -> bytes:
        self._call.locks.add((name := self._often_own(NAMES, b"/")) + b"/")
        return name

    def _claim(self, lock: bytes) -> Item | None:
        queue = claims(self._machine, lock + b"/")
        return self._any(queue[0], self._any(*queue)) if queue else None

    def _token(self, lock: bytes) -> int:
        claim = self._claim(lock)
        return 1 if claim is None else claim.create_revision

    def _fence(self) -> Fields:
        return {"lock": (lock := self._lock()), "token": self._token(lock)} if self._chance(0.2) else {}

    def _lease(self) -> int:
        self._call.leases.add(lease := self._any(*OWN_LEASES, *FOREIGN_LEASES, self._serial))
        return lease

    def _hex_lease(self) -> str:
        return f"{self._lease():x}"

    def _revision(self) -> int:
        return self._random.randint(self._machine.history.floor - 2, self._machine.revision)

    # The spellings of a request.

    def _escaped(self, text: bytes) -> str:
        if self._chance(0.3):
            return "".join(f"%{byte:02x}" if self._chance(0.5) else quote(bytes([byte])) for byte in text)
        return quote(text, safe=self._any("", "/"))

    def _spelled(self, value: Any) -> Any:
        """Converts bytes to text, and some keys to base64."""
        if isinstance(value, list):
            return list(map(self._spelled, value))
        if not isinstance(value, dict):
            return value.decode() if isinstance(value, bytes) else value
        fields = {}
        for name, each in value.items():
            if (
                name in ("key", "prefix", "start", "end", "queue")
                and isinstance(each, bytes)
                and (not each.isascii() or self._chance(0.3))
            ):
                fields[f"{name}_base64"] = base64.b64encode(each).decode()
            else:
                fields[name] = self._spelled(each)
        return fields

    def _query(self, fields: Fields) -> str:
        pairs = list(self._spelled(fields).items())
        if fields and self._chance(0.06):  # The parameter is repeated, perhaps in another spelling.
            pairs += self._spelled({self._any(*fields): b"hr/"}).items()
        self._random.shuffle(pairs)
        return "?" * bool(pairs) + "&".join(
            "=".join(self._escaped(str(part).encode()) for part in pair) for pair in pairs
        )

    def _set(self, query: Fields, body: Fields | None = None, *, argument: str = "") -> None:
        call, route = self._call, SERVED[self._call.route]
        if "consistency" in route.by_name:
            query |= self._some(consistency="stale")
        call.target = re.sub(r"\{\w+\}", argument, route.template) + self._query(query)
        call.body = None if body is None else json.dumps(self._spelled(body)).encode()

    def _set_key(self, method: str, key: bytes, query: Fields, body: bytes = b"") -> None:
        call = self._call
        call.method, call.body = method, body
        if key.isascii() and self._chance(0.6):
            call.target = f"/v1/kv/{self._escaped(key)}{self._query(query)}"
        else:
            call.target = "/v1/kv" + self._query({"key": key, **query})
        conditions = ({"If-None-Match": "*"}, {"If-Match": "*"}, {"If-Match": f'"1", "{self._revision()}"'})
        call.headers = self._any(*conditions) if self._chance(0.2) else {}

    def _set_lock(self, name: bytes, query: Fields, body: Fields | None = None) -> None:
        if self._chance(0.5):  # The query overrides the path.
            name, query = self._often_own(NAMES, b"/"), {"key": name, **query}
        self._set(query, body, argument=self._escaped(name))

    # The native API.

    def get_key(self) -> None:
        query = self._some(format="json", consistency="stale", revision=self._revision, after=self._revision)
        is_head = self._call.route == "get_key" and self._chance(0.2)
        self._set_key("HEAD" if is_head else "GET", self._key(), query)

    def put_key(self) -> None:
        query = self._some(prev=self._any(0, 1), **self._any({"ttl": TTL_S}, {"lease": self._hex_lease}))
        key, is_large = (
            self._key(),
            self._chance(0.2) and self._call.node != NODES[-1],
        )  # Uploads are not relayed.
        self._set_key("PUT", key, query | self._fence(), value_of(key, is_large * (VALUE_BYTES_MAX + 1)))

    def delete_key(self) -> None:
        self._set_key("DELETE", self._key(), self._some(prev=1, if_revision=self._revision) | self._fence())

    def change_key(self) -> None:
        query = self._any({"op": "incr"}, {"op": "append"}, {"op": "touch", "ttl": TTL_S})
        self._set_key("POST", self._key(), query | self._fence(), b"+" * (query["op"] == "append"))

    def multiplex(self) -> None:
        call, requests = self._call, []
        # Inner requests have no order, so a write travels alone.
        for make in self._any(
            [self.get_key] * 6, [self._any(self.put_key, self.delete_key, self.change_key)]
        ):
            make()
            body = base64.b64encode(call.body).decode()
            requests.append(
                {"method": call.method, "target": call.target, "headers": call.headers, "body": body}
            )
        call.method, call.headers = "POST", {}
        self._set({}, {"requests": requests})

    def list_keys(self) -> None:
        options = self._some(
            limit=2,
            keys_only=1,
            delimiter="/",
            descending=1,
            glob=self._glob,
            revision=self._revision,
            after=self._revision,
        )
        keys = self._range() | (self._range() if self._chance(0.2) else {})
        if "start" in keys:
            self._call.prefixes.add(beginning(keys["start"], keys.get("end")))
        if self._chance(0.3):  # A client can make a cursor for any position.
            listed = ListedRange(
                **keys,
                delimiter=options.get("delimiter", "").encode(),
                glob=Glob(options["glob"].decode()) if "glob" in options else None,
                descending="descending" in options,
            )
            options["cursor"] = listed.cursor(self._any(*KEYS))
        self._set(keys | options)

    def delete_prefix(self) -> None:
        self._set(self._range() | {"limit": 2} | self._fence())

    def export(self) -> None:
        self._set({"prefix": self._prefix()})

    def get_usage(self) -> None:
        self._set({"prefix": self._prefix()} | self._some(depth=3, leased=1))

    def get_history(self) -> None:
        self._set(
            self._key_or_range()
            | self._some(previous=1, limit=3, before=self._revision, after=self._revision)
        )

    def watch(self) -> None:
        keys = {"glob": self._glob()} if self._chance(0.2) else self._key_or_range()
        self._set(keys | self._any({"after": self._revision()}, {"initial": 1}) | self._some(previous=1))
        self._call.headers = self._some(Accept="application/x-ndjson")

    def _operation(self) -> tuple[str, Fields]:
        name, key = self._any("get", "put", "delete", "append", "incr", "touch"), self._key()
        arguments = {
            "put": {"value": value_of(key), **self._some(prev=True, lease=self._hex_lease)},
            "delete": self._some(prev=True),
            "append": {"value": "+"},
            "touch": {"ttl": TTL_S},
        }
        return name, {"key": key, **arguments.get(name, {})}

    def _transaction(self) -> Fields:
        def step() -> Fields:
            if self._chance(0.15):
                return {"txn": self._transaction()}
            if self._chance(0.1):
                return {"enqueue": {"queue": self._queue(), "value": "job"} | self._some(delay=TTL_S)}
            if self._chance(0.3):
                return {self._any("get", "delete"): self._range() | {"limit": 2}}
            return dict([self._operation()])

        def compare() -> list[Fields]:
            return [self._key_or_range() | {"target": "version", "op": ">", "value": self._any(0, 1)}]

        return {"success": [step()]} | self._some(compare=compare, failure=lambda: [step()])

    def transact(self) -> None:
        self._set(self._fence(), self._transaction())

    def batch(self) -> None:
        self._set(self._fence())
        lines = [{"op": name, **fields} for name, fields in (self._operation() for _ in range(4))]
        self._call.body = "\n".join(map(json.dumps, self._spelled(lines))).encode()

    def grant_lease(self) -> None:
        self._set({}, {"ttl": TTL_S, "id": self._hex_lease()})

    def list_leases(self) -> None:
        self._set(self._some(limit=1, cursor=self._hex_lease))

    def get_lease(self) -> None:
        self._set({}, argument=self._hex_lease())

    def list_locks(self) -> None:
        self._set({"prefix": self._prefix()} | self._some(limit=1))

    def take_lock(self) -> None:
        self._call.headers = {"Idempotency-Key": str(self._serial)}  # Without it, the lease id is random.
        lease = {"lease": self._hex_lease()} if self._chance(0.6) else {}
        self._set_lock(self._any(self._lock, self._free_lock)(), {}, {"ttl": TTL_S, **lease})

    def _free_lock(self) -> bytes:
        """Returns a lock that the team gets without waiting, or one that it has no right to."""
        name = self._lock()
        if self._team.may("write", name + b"/0"):
            name += b"/n%d" % self._serial
            self._call.locks = {name + b"/"}
        return name

    def get_lock(self) -> None:
        self._set_lock(self._lock(), {})

    def release_lock(self) -> None:
        self._set_lock(name := self._lock(), {"token": self._token(name)})

    end_lease = keep_lease = get_lease
    list_elections, campaign, get_election, resign = list_locks, take_lock, get_lock, release_lock

    def _queue(self) -> bytes:
        name = self._often_own(NAMES, b"/")
        self._call.keys.add(name + b"/last")
        self._call.prefixes |= {
            b"%b/%b/" % (name, each) for each in b"jobs taken fence attempts errors dead".split()
        }
        return name

    def _running_job(self, *, reads_lock: bool = False) -> Fields:
        queue = self._queue()
        keys = self._machine.scan(queue + b"/fence/", queue + b"/fence0", 1_000)
        if fences := sorted((each for each in keys if each.lease), key=lambda each: each.create_revision):
            fence = self._any(fences[0], self._any(*fences))
            if reads_lock:
                self._call.prefixes.add(fence.key.rpartition(b"/")[0] + b"/")
            return {"queue": queue, "lease": f"{fence.lease:x}", "token": fence.create_revision}
        return {"queue": queue, "lease": self._hex_lease(), "token": 1}

    def add_job(self) -> None:
        self._set({"queue": self._queue()} | self._some(delay=TTL_S), {})

    def claim_job(self) -> None:
        self._call.headers = {"Idempotency-Key": str(self._serial)}
        self._set(
            {"queue": self._queue()}, {"ttl": TTL_S} | self._some(lease=self._hex_lease, attempts_max=1)
        )

    def complete_job(self) -> None:
        self._set(self._running_job())

    def next_job(self) -> None:
        self._call.headers = {"Idempotency-Key": str(self._serial)}
        self._call.is_multiplexed = self._serial % 2 == 0
        job = self._running_job(reads_lock=True)  # The next claim is fenced by it.
        self._set(job, {"ttl": TTL_S} | self._some(lease=self._hex_lease, attempts_max=1))

    def fail_job(self) -> None:
        self._set(self._running_job(), self._some(error="failed", attempts_max=1, backoff_ms=0))

    def release_job(self) -> None:
        self._set(self._running_job(), self._some(error="failed"))

    def get_queue_stats(self) -> None:
        self._set({"queue": self._queue()})

    def list_quotas(self) -> None:
        self._set(self._some(room=1))

    def create_token(self) -> None:
        self._set(
            {}, {"name": "hr-True", "grants": [{"role": "read", "prefix": self._any("", "hr/", "shop")}]}
        )

    def revoke_token(self) -> None:
        self._set({}, argument="hr-True")

    def hand_over_tokens(self) -> None:
        previous, successor = self._random.sample(("hr-True", "team"), 2)
        self._set({}, {"to": successor}, argument=previous)

    # The etcd API. These methods return the fields of the request's message.

    def _etcd_keys(self) -> Fields:
        match self._key_or_range():
            case {"prefix": prefix}:
                return {"key": prefix or b"\0", "range_end": prefix_end(prefix) or b"\0"}
            case {"start": start, **rest}:
                return {"key": start, "range_end": rest.get("end", b"\0")}
            case fields:
                return fields

    def rpc_range_stream(self) -> Fields:
        return self._etcd_keys() | self._some(
            limit=2, revision=self._revision, serializable=True, keys_only=True, count_only=True
        )

    def rpc_range(self) -> Fields:
        return self.rpc_range_stream() | self._some(
            sort_target="VALUE", sort_order="DESCEND", min_mod_revision=self._revision
        )

    def rpc_put(self) -> Fields:
        key = self._key()
        value = self._any({"value": value_of(key)}, {"ignore_value": True})
        return (
            {"key": key}
            | value
            | self._some(prev_kv=True, **self._any({"lease": self._lease}, {"ignore_lease": True}))
        )

    def rpc_delete_range(self) -> Fields:
        return self._etcd_keys() | self._some(prev_kv=True)

    def rpc_txn(self) -> Fields:
        def branch() -> list[Fields]:
            kind = self._any("range", "range", "put", "put", "delete_range", "txn")
            return [{f"request_{kind}": getattr(self, f"rpc_{kind}")()}]

        def compare() -> list[Fields]:
            return [
                self._etcd_keys() | {"result": "GREATER", "target": self._any("VERSION", "VALUE", "LEASE")}
            ]

        return {"success": branch()} | self._some(compare=compare, failure=branch)

    def rpc_watch(self) -> Fields:
        return {
            "create_request": self._etcd_keys()
            | {"start_revision": self._revision()}
            | self._some(prev_kv=True)
        }

    def rpc_lease_grant(self) -> Fields:
        return {"ID": self._lease(), "TTL": TTL_S}

    def rpc_lease_revoke(self) -> Fields:
        return {"ID": self._lease()}

    def rpc_lease_time_to_live(self) -> Fields:
        return {"ID": self._lease(), "keys": self._chance(0.7)}

    def rpc_lock(self) -> Fields:
        return {"name": self._free_lock(), "lease": self._lease()}

    def rpc_unlock(self) -> Fields:
        return {"key": self._key()}

    def rpc_leader(self) -> Fields:
        return {"name": self._lock()}

    def rpc_observe(self) -> Fields:
        name = self._lock()
        return {"name": name if self._claim(name) else b"hr"}  # An observer would wait for a first leader.

    def rpc_resign(self) -> Fields:
        claim = self._claim(self._lock())
        key, revision = (self._key(), 0) if claim is None else (claim.key, claim.create_revision)
        self._call.keys.add(key)
        return {"leader": {"name": self._any(*NAMES), "key": key, "rev": revision, "lease": self._lease()}}

    def rpc_user_get(self) -> Fields:
        return {"name": "hr-True"}

    def rpc_role_get(self) -> Fields:
        return {"role": self._any("team", "hr")}

    rpc_lease_keep_alive, rpc_campaign, rpc_proclaim = rpc_lease_revoke, rpc_lock, rpc_resign
    rpc_authenticate = rpc_user_get
