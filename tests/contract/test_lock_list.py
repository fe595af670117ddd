"""The list of locks and elections."""

import random
from urllib.parse import quote

import pytest

from raftkv.config.limits import Limits
from raftkv.kv import table
from raftkv.kv.operations import Command, GrantLease, LeasedPut, Put
from raftkv.service import lock_list
from tests.contract.conftest import Node
from tests.support.seeds import sample


def run(node: Node, *commands: Command) -> None:
    machine = node.service.machine
    for command in commands:
        assert not machine.apply(machine.applied_index + 1, 0, command).result.failed


def claim(node: Node, name: bytes, lease: int, value: bytes = b"") -> None:
    run(node, GrantLease(60_000, lease), LeasedPut(b"%b/%x" % (name, lease), value, lease=lease))


@pytest.mark.parametrize("limits", [Limits(), Limits(list_items_max=3), Limits(list_bytes_max=200)])
@pytest.mark.parametrize("seed", range(sample(3)))
async def test_the_pages_hold_each_lock_once_as_it_shows_itself(
    node: Node, limits: Limits, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "BLOCK_KEYS_MAX", 4)
    monkeypatch.setattr(lock_list, "CLAIMS_AT_ONCE", 5)
    rng, names = random.Random(seed), set()
    for lease in rng.sample(range(16, 256), 40):
        name = "/".join(rng.choices(("a", "5", "a-", "z"), k=rng.randint(1, 3)))
        key = f"{name}/{lease:x}".encode()
        if rng.random() < 0.6:
            claim(node, name.encode(), lease, b"holder %d" % lease)
            names.add(name)
        else:
            run(node, rng.choice((Put(key, b""), LeasedPut(key, b"", ttl_ms=60_000))))
    for prefix in ("", "a", "a/", "none"):
        listed, cursor = [], ""
        while cursor is not None:
            page = (await node.http("GET", f"/v1/locks?prefix={prefix}{cursor}")).json
            assert len(page["locks"]) <= min(limits.list_items_max, limits.list_bytes_max // 64)
            listed += page["locks"]
            cursor = page["next_cursor"] and f"&cursor={page['next_cursor']}"
        expected = sorted(f"{name}/" for name in names if f"{name}/".startswith(prefix))
        assert [f"{lock['name']}/" for lock in listed] == expected
        for lock in listed:
            shown = (await node.http("GET", f"/v1/locks/{quote(lock['name'], safe='')}")).json
            assert lock == {**shown, "name": lock["name"], "waiters": len(shown["waiting"])}


async def test_no_lock_is_too_odd_or_too_crowded_for_the_list(node: Node) -> None:
    for lease in range(1, 121):
        claim(node, b"\xff", lease, bytes(5_000) if lease == 1 else b"waiter")
    (lock,) = (await node.http("GET", "/v1/elections")).json["locks"]
    assert (lock["name_base64"], lock["value"], lock["lease"], lock["waiters"]) == ("/w==", None, "1", 119)
    assert [each["lease"] for each in lock["waiting"]] == [f"{lease:x}" for lease in range(2, 102)]
