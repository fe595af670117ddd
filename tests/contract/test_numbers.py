"""A transaction compares integers as numbers."""

import json
from dataclasses import replace

import pytest

from raftkv.levels import LEVEL_MIN
from tests.contract.conftest import Node

SELL = [{"incr": {"key": "sold"}}]


async def transact(node: Node, compare: dict, headers: dict | None = None, *, nested: bool = False):
    body = {"compare": [{"target": "value", **compare}], "success": SELL}
    body = {"success": [{"txn": body}]} if nested else body
    answer = (await node.http("POST", "/v1/txn", json.dumps(body).encode(), headers or {})).json
    return answer["responses"][0] if nested else answer


@pytest.mark.parametrize(
    ("stored", "operand", "holding"),
    [
        ("9", "11", "< !="),
        ("9", 11, "< !="),
        ("-3", "-20", "> !="),
        ("-3", 0, "< !="),
        ("007", 7, "=="),
        ("007", "7", "!="),
        ("7", "7", "=="),
        ("1" + "0" * 5_000, "9" * 5_000, "> !="),
        ("1" + "0" * 30, 9, "> !="),
        ("9.5", "11", "> !="),
        ("9", "11a", "> !="),
        *((text, 1, "") for text in ("", "9.5", "9\n", "+9", "1_0", "1e3", "NaN", "\u0669", None)),
        (None, "11", "!="),
    ],
    ids=lambda value: repr(value)[:12],
)
async def test_which_comparisons_hold(node: Node, stored, operand, holding: str) -> None:
    if stored is not None:
        await node.http("PUT", "/v1/kv/stock", stored.encode())
    for where, nested in (({"key": "stock"}, False), ({"prefix": "sto"}, False), ({"key": "stock"}, True)):
        for op in ("==", "!=", "<", ">"):
            answer = await transact(node, {**where, "op": op, "value": operand}, nested=nested)
            assert answer["succeeded"] == (op in holding.split()), (where, op)


async def test_a_range_holds_only_if_every_number_does(node: Node) -> None:
    for key, value in (("s/a", b"10"), ("s/b", b"2"), ("s/c", b"30"), ("s/d", b"4")):
        await node.http("PUT", f"/v1/kv/{key}", value)
    for operand, holds in ((1, True), (2, False), ("1", True), ("3", False)):
        assert (await transact(node, {"prefix": "s/", "op": ">", "value": operand}))["succeeded"] == holds


@pytest.mark.parametrize("operand", [True, 1.5, 1 << 63, None])
async def test_another_operand_is_rejected(node: Node, operand) -> None:
    assert (await transact(node, {"key": "stock", "value": operand}))["code"] == "bad_request"


@pytest.mark.parametrize("where", [{"key": "stock"}, {"prefix": "stock"}])
async def test_during_an_upgrade_text_is_ordered_as_by_the_other_members(node: Node, where: dict) -> None:
    await node.http("PUT", "/v1/kv/stock", b"9")
    upgraded = node.consensus.leadership
    node.consensus.leadership = replace(upgraded, level=LEVEL_MIN)
    assert (await transact(node, {**where, "op": ">", "value": 11}))["cause"] == "upgrade_required"
    compare, headers = {**where, "op": ">", "value": "11"}, {"Idempotency-Key": "order-1"}
    first = await transact(node, compare, headers)
    assert first["succeeded"]
    assert {command.level for command in node.consensus.proposed} == {LEVEL_MIN}

    node.consensus.leadership = upgraded
    assert await transact(node, compare, headers) == first
    assert not (await transact(node, compare))["succeeded"]
