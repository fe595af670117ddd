"""The oracle of the order example accepts a correct shop, and finds each kind of fault."""

from __future__ import annotations

import pytest

from tests.model.history import Violation
from tests.model.orders import check_orders
from tests.model.queue_history import Event

KEYS = {"shop/stock/lamp": "7", "shop/orders/1": "2 lamp", "shop/shipped/1": "yes"}
EVENTS = [Event(1, "a", "accepted", "1"), Event(2, "a", "refused", "2"), Event(11, "a", "accepted", "3")]
RESTORE = (10, 12)


def test_only_a_restore_may_undo_an_accepted_order() -> None:
    check_orders(EVENTS, KEYS, RESTORE)
    with pytest.raises(Violation, match="its order is None"):
        check_orders(EVENTS, KEYS, (0, 0))


@pytest.mark.parametrize(
    ("changed", "kind"),
    [
        ({"shop/stock/lamp": "-3", "shop/orders/1": "12 lamp"}, "oversold"),
        ({"shop/stock/lamp": "5"}, "oversold"),
        ({"shop/stock/lamp": "6", "shop/orders/4": "1 lamp"}, "not shipped"),
        ({"shop/shipped/2": "yes"}, "not shipped"),
        ({"shop/stock/lamp": "6", "shop/orders/2": "1 lamp", "shop/shipped/2": "yes"}, "wrong answer"),
    ],
)
def test_a_fault_is_found(changed: dict[str, str], kind: str) -> None:
    with pytest.raises(Violation) as raised:
        check_orders(EVENTS, KEYS | changed, RESTORE)
    assert raised.value.kind == kind
