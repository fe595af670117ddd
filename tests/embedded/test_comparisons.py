"""The Python client compares numbers, and a transaction's result is true if it succeeded."""

import pytest

from raftkv.client import Client, Compare, Increment, Put


@pytest.mark.parametrize("operand", [11, "11", b"11"])
async def test_an_order_needs_enough_stock(client: Client, operand) -> None:
    order = [Compare("stock", "value", ">", operand)], [Increment("stock", -12)]
    assert not await client.txn(*order)
    await client.put("stock", "21")
    assert await client.txn(*order)
    assert not await client.txn(*order, failure=[Put("reorder", "")])
    assert (await client.get("stock")).value == b"9"


@pytest.mark.parametrize(
    "part", [{"compare": [Compare("k", "value", "==", True)]}, {"success": [Put("k", 1)]}]
)
async def test_only_a_comparison_takes_a_number(client: Client, part) -> None:
    with pytest.raises(TypeError):
        await client.txn(**part)
