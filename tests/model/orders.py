"""Runs the order example of `docs/guide/recipes.md` as a shop and a shipper, and checks what they leave.

    python -m tests.model.orders sell|send NAME URL...

Each item gets one delivery, so its stock and its orders must always add up to that.
"""

from __future__ import annotations

import ast
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

from raftkv.client import ClientError, SyncClient
from tests.documentation.examples import blocks, sections
from tests.model.history import Violation
from tests.model.queue_clients import Report
from tests.model.queue_history import Event

SHIPMENTS = "shop/shipments"
DELIVERED = 9  # As text, this is more than an order of 12.
ITEM_S = 4.0  # All shops sell the same item for this long, so they compete for its last units.


def recipe() -> SimpleNamespace:
    """Returns the functions of the example, without running its demonstration."""
    page = (Path(__file__).parents[2] / "docs/guide/recipes.md").read_text()
    (program,) = (each for each in blocks(sections(page)["Accept an order"]) if each.language == "python")
    module, names = ast.parse(program.text), {}
    module.body = [statement for statement in module.body if not isinstance(statement, ast.With)]
    exec(compile(module, "recipes.md", "exec"), names)
    return SimpleNamespace(**names)


def sell(client: SyncClient, rng: Random, report: Report) -> None:
    """Repeats an order until it has a result, and sometimes afterwards. Its numbers are in no order."""
    example, stocked = recipe(), set()
    while True:
        number = rng.randrange(10**12)
        item, count = f"item-{time.monotonic() // ITEM_S:.0f}", rng.choice((1, 1, 2, 3, 12))
        if item not in stocked:
            stocked.add(item)
            with suppress(ClientError):
                client.put(f"shop/deliveries/{item}", "", if_exists=False)
                example.restock(client, item, DELIVERED)
        while True:
            try:
                report("accepted" if example.order(client, number, item, count) else "refused", number)
                if rng.random() < 0.8:
                    break
            except ClientError as error:
                report("interrupted", number)
                if error.outcome != "unknown":
                    break
        time.sleep(0.3)


def send(client: SyncClient, _rng: Random, _report: Report) -> None:
    client.queue(SHIPMENTS, attempts_max=None, backoff_s_max=2).work(partial(recipe().ship, client))


def check_orders(events: list[Event], keys: Mapping[str, str], rolled_back: tuple[float, float]) -> None:
    """Checks the keys under `shop/` once every shipment has run. A restore may have undone what was
    acknowledged within `rolled_back`."""

    def folder(name: str) -> dict[str, str]:
        return {key.rpartition("/")[2]: value for key, value in keys.items() if key.startswith(name)}

    orders, stock, sold = folder("shop/orders/"), folder("shop/stock/"), Counter()
    for count, item in map(str.split, orders.values()):
        sold[item] += int(count)
    for item in stock | sold:
        left = int(stock.get(item, 0))
        if left < 0 or sold[item] + left != DELIVERED:
            raise Violation(
                "oversold", f"of {DELIVERED} units of {item}, {sold[item]} are sold and {left} left"
            )
    if differing := orders.keys() ^ folder("shop/shipped/").keys():
        raise Violation("not shipped", f"{differing} are either ordered or shipped, but not both")
    undone = {event.job for event in events if rolled_back[0] <= event.at <= rolled_back[1]}
    for event in events:
        is_wrong = event.kind == ("refused" if event.job in orders else "accepted")
        if is_wrong and event.job not in undone:
            raise Violation("wrong answer", f"{event}, but its order is {orders.get(event.job)}")


def main(role: str, name: str, *urls: str) -> None:
    def report(*words: object) -> None:
        os.write(1, f"{time.monotonic()} {name} {' '.join(map(str, words))}\n".encode())

    {"sell": sell, "send": send}[role](SyncClient(urls), Random(name), report)


if __name__ == "__main__":
    main(*sys.argv[1:])
