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
from threading import Event
from typing import Any

import raftkv.client
from tests.releases.workload.observing import align_revision, describe, steps

# Each line is an expression. `enter` begins a `with` block, and `leave` ends the latest one.
# `fields` is for a result whose values differ from run to run.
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
c.get_many(["p/a", "p/none"])
c.copy("p/a", "p/copy")
c.copy("p/n", "p/copy")
c.move("p/copy", "p/moved")
c.delete("p/moved")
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
c.changed("none/", after=c.revision(), timeout_s=0.05)
c.get("p/a", stale=True, min_revision=c.revision(), max_staleness_ms=60000)
c.get("p/a", revision=99999)
c.get_item("p/none")
c.get_json("p/none", 5)
c.put("p/c", "v", content_type="text/x", if_exists=False, ttl_s=86400)
c.get_item("p/c").content_type
c.put("p/none", "no", if_exists=True)
c.put("p/z", b"\\xff")
c.put_json("p/c", 1, if_revision=1)
c.put_json("p/c", object())
c.append("p/none", "no", if_exists=True)
c.incr("p/n", if_revision=1)
c.incr("p/n", 4, idempotency_key="mine")
c.touch("p/c", ttl_s=86400)
c.touch("p/none", ttl_s=60)
c.delete("p/c", if_revision=1)
c.delete("p/none", if_exists=True)
c.export_lines("p/a")
islice(c.watch(start="p/b", end="p/d", after=first.revision), 2)
c.open("p/none").__enter__()
(file := enter(c.open("p/a"))).seek(-2, 2), file.read(), file.tell()
leave()
enter(c.open("p/a")).read(2)
leave()
(mirror := enter(c.mirror("p/"))).current
mirror.current.text("none")
mirror.wait(c.put("p/m", "1").revision, timeout_s=60) and None
mirror.current.text("m"), mirror.error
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
c.grant_lease(86400, lease=lease)
[each for each in c.leases() if each["id"] == lease]
c.end_lease(lease)
c.end_lease(lease)
c.lease(lease)
c.put("p/leased", "no", lease=lease)
c.keep_lease(lease)
(held := enter(c.lock("job", ttl_s=600, value="me"))).held
c.lock_holder("job")
len(list(c.locks("job")))
c.put("p/fenced", "v", lock=held)
enter(c.lock("job", ttl_s=600, wait_s=0))
leave()
c.put("p/fenced", "no", lock=held)
c.lock_holder("job")
enter(c.election("db", "me", ttl_s=600))
c.leader_of("db")
leave()
c.leader_of("db")
align()
(queue := c.queue("jobs", ttl_s=600)).put("one")
queue.jobs()
enter(queue.take())
queue.jobs()
leave()
enter(queue.take(timeout_s=0))
queue.retry(9)
queue.delete(9)
(queue := c.queue("failing", ttl_s=600, attempts_max=1)).put(b"one")
enter(queue.take())
leave(ValueError("why"))
queue.jobs(state="dead")
queue.retry(1)
queue.delete(1)
queue.jobs()
(queue := c.queue("working", ttl_s=600)).put("one", idempotency_key="python-job", idempotency_ttl_s=3600)
queue.put("one", idempotency_key="python-job", idempotency_ttl_s=3600)
queue.put("later", delay_s=86400)
(stop := Event()) and queue.work(lambda job: results.append(job.value) or stop.set(), stop=stop)
results[-1], [(job.id, job.state) for job in queue.jobs()]
queue.delete(2)
queue.work(None)
align()
enter(c.register("p/service", "here", ttl_s=600))
c.get("p/service")
leave()
c.get("p/service", None)

c.set_role("python", [("read", "p/")])
(token := c.create_token("python", [("read", "p/")]))
enter(SyncClient(token=token["token"])).put("p/a", "no")
leave()
c.set_prefix_quota("p/", keys_max=0)
c.put("p/beyond", "no")
c.set_token_quota(token["id"], leases_max=1, watches_max=2)
c.quotas()
c.delete_token_quota(token["id"])
c.delete_prefix_quota("p/")
c.usage("p/", depth=2)
"clients" in c.client_usage()
c.history("p/a", limit=2)
c.revoke_token(token["id"])
enter(SyncClient(token=token["token"])).get("p/a")
leave()
c.revoke_token(token["id"])
[role for role in c.roles() if role["name"] == "python"]
sorted(each["name"] for each in c.tokens())
c.own_token()["grants"]
c.hand_over_tokens(token["id"], c.own_token()["id"])
c.create_token("short", [("write", "p/")], rate=5, expires_in_s=86400)
c.delete_role("python")
c.delete_role("python")
c.add_member("n2", peer="127.0.0.1:1", client_url="http://127.0.0.1:1", dry_run=True)
c.promote_member("n9")
c.demote_member("n3", dry_run=True)
c.replace_member("n3", by="n9", dry_run=True)
c.remove_member("n3", dry_run=True)
c.transfer_leadership("n9")
c.status((n2 := c.endpoints[1]))["name"]
c.check_ready(n2, timeout_s=60)
[member["name"] for member in c.cluster(n2)["members"]]
type(c.limits(n2)).__name__, type(c.metrics(n2)).__name__
c.values_in_store()
c.set_values_in_store(False)
c.start_snapshot(c.endpoints[0]).keys() >= {"id", "state"}
fields(c.create_snapshot(c.endpoints[0]))
fields(latest := c.snapshots()[0])
fields(c.snapshot(latest["id"]))
fields(c.snapshot_manifest(latest["id"])), fields(c.snapshot_chunk(latest["id"], 0))
fields(c.verify_snapshot(latest["id"]))
c.delete_snapshot("missing")
c.remove_member("n9")
c.snapshot("missing")
parse_endpoints("a:1, https://b:2/")
parse_endpoints("ftp://a")
SyncClient([])
str(Unavailable("down"))
enter(SyncClient(token="wrong")).get("p/a")
leave()
SyncClient(c.endpoints).close()
"""


def observe() -> dict[str, Any]:
    blocks: list[Any] = []

    def enter(block: Any) -> Any:
        value = block.__enter__()
        blocks.append(block)
        return value

    def leave(error: Exception | None = None) -> Any:
        return bool(blocks.pop().__exit__(error and type(error), error, None))

    token = Path(os.environ["RAFTKV_TOKEN_FILE"]).read_text().strip()
    with raftkv.client.SyncClient(token=token, timeout_s=100) as client:
        names = {name: getattr(raftkv.client, name) for name in raftkv.client.__all__}
        names |= {"c": client, "enter": enter, "leave": leave, "islice": islice, "fields": _fields}
        names |= {"align": align_revision, "Event": Event}
        return {name: describe(_evaluate(line, names)) for name, line in steps(STEPS)}


def _fields(value: Any) -> Any:
    return dict.fromkeys(value, True) if isinstance(value, Mapping) else type(value).__name__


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
