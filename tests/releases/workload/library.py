"""The Python client: the values that it returns, and the exceptions that it raises.

It runs like `commands.py`, under either build, so it imports only public names.
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import raftkv.client
from tests.releases.workload.observing import describe, steps

# Each line is an expression. `enter` begins a `with` block, and `leave` ends the latest one.
STEPS = """
c.delete_prefix("", all=True)
(first := c.put("p/a", "one"))
c.put("p/a", b"two", previous=True)
c.put_json("p/j", {"b": [1, None], "a": "ü"})
c.put("p/a", "no", if_revision=1)
c.put("p/a", "no", if_exists=False)
c.put("p/a", 5)
c.put("", "no")
c.put("p/large", bytes(2 << 20))
c.get("p/a")
c.get_item("p/a", revision=first.revision)
c.get_item("p/j")
c.get_json("p/j")
c.get_json("p/a")
c.get("p/none")
c.get("p/none", None)
c.get("p/a", revision=2)
c.append("p/a", "!")
c.incr("p/n")
c.incr("p/n", -3, idempotency_key="mine")
c.incr("p/n", -3, idempotency_key="mine")
c.incr("p/a")
c.list("p/")
c.list("p/", keys_only=True, limit=2)
c.list(start="p/b", end="p/n")
c.export("p/")
c.txn([Compare("p/n", "value", "==", "-2")], [Put("p/t", "v"), Increment("p/n"), Get("p/t"), Delete("p/j")])
c.txn([Compare("p/n", "version", ">", 9)], failure=[Append("p/a", "?"), Get("p/none")])
c.batch([{"key": "p/b", "value": "1"}, {"op": "incr", "key": "p/a"}], (results := []).append) or results
islice(c.watch("p/a", after=first.revision, previous=True), 2)
islice(c.watch(prefix="p/", initial=True), 2)
islice(c.watch("p/a", after=1), 1)
c.changed("p/", after=first.revision, timeout_s=60)
c.revision()
enter(c.open("p/a")).read(2)
leave()
(mirror := enter(c.mirror("p/"))).current
mirror.current.text("none")
leave()
c.delete("p/b", previous=True)
c.delete("p/b")
c.delete_prefix("")
c.delete_prefix("p/", limit=1)

(lease := c.grant_lease(86400))
c.put("p/leased", "v", lease=lease)
c.get_item("p/leased")
c.lease(lease)
c.keep_lease(lease)
c.touch("p/leased", ttl_s=86400)
c.end_lease(lease)
c.keep_lease(lease)
(held := enter(c.lock("job", ttl_s=600, value="me"))).held
c.lock_holder("job")
c.put("p/fenced", "v", lock=held)
enter(c.lock("job", ttl_s=600, wait_s=0))
leave()
c.put("p/fenced", "no", lock=held)
c.lock_holder("job")
enter(c.election("db", "me", ttl_s=600))
c.leader_of("db")
leave()
c.leader_of("db")
(queue := c.queue("jobs", ttl_s=600)).put("one")
queue.jobs()
enter(queue.take())
queue.jobs()
leave()
enter(queue.take(timeout_s=0))
queue.retry(9)

c.set_role("python", [("read", "p/")])
(token := c.create_token("python", [("read", "p/")]))
enter(SyncClient(token=token["token"])).put("p/a", "no")
leave()
c.revoke_token(token["id"])
enter(SyncClient(token=token["token"])).get("p/a")
leave()
c.delete_role("python")
c.remove_member("n9")
c.snapshot("missing")
parse_endpoints("a:1, https://b:2/")
parse_endpoints("ftp://a")
SyncClient([])
"""


def observe() -> dict[str, Any]:
    blocks: list[Any] = []

    def enter(block: Any) -> Any:
        value = block.__enter__()
        blocks.append(block)
        return value

    def leave() -> None:
        blocks.pop().__exit__(None, None, None)

    token = Path(os.environ["RAFTKV_TOKEN_FILE"]).read_text().strip()
    with raftkv.client.SyncClient(token=token, timeout_s=100) as client:
        names = {name: getattr(raftkv.client, name) for name in raftkv.client.__all__}
        names |= {"c": client, "enter": enter, "leave": leave, "islice": islice}
        return {name: describe(_evaluate(line, names)) for name, line in steps(STEPS)}


def _evaluate(line: str, names: dict[str, Any]) -> Any:
    try:
        return {"returns": _plain(eval(line, names))}
    except Exception as error:  # noqa: BLE001  # Which one it is, is the result.
        return {"raises": _plain(error)}


def _plain(value: Any) -> Any:
    if isinstance(value, Exception):
        # A later release may raise a subclass, which the same `except` catches.
        kinds = (kind for kind in type(value).__mro__ if _is_public(kind))
        fields = {
            name: getattr(value, name) for name in ("problem", "current", "revision") if hasattr(value, name)
        }
        return {**{f"a {kind.__name__}": True for kind in kinds}, **_plain(fields)}
    if dataclasses.is_dataclass(value):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        public = {name: child for name, child in fields.items() if not name.startswith("_")}
        return {f"a {type(value).__name__}": _plain(public)}
    if isinstance(value, Mapping):
        return {key: _plain(child) for key, child in value.items()}
    if isinstance(value, list | tuple | Iterator):
        return [_plain(item) for item in value]
    if isinstance(value, bytes):
        return repr(value)
    return value if isinstance(value, str | int | float | None) else f"a {type(value).__name__}"


def _is_public(kind: type) -> bool:
    return kind.__module__ == "builtins" or kind.__name__ in raftkv.client.__all__


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(observe()))
