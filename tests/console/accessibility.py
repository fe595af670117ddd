"""Checks a page with axe."""

from __future__ import annotations

import re

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page

PHONE, SCREEN = {"width": 360, "height": 640}, {"width": 1280, "height": 800}
# axe takes the keys in an open folder for a part of its visible label. They have their own names.
OPEN_FOLDER = re.compile(r'label-content-name-mismatch: <li role="treeitem"[^>]* aria-expanded="true"')


def check_accessibility(page: Page) -> None:
    """Leaves the page dark and narrow."""
    assert find_violations(page) == []
    page.emulate_media(color_scheme="dark")
    assert find_violations(page, "color-contrast") == []
    page.set_viewport_size(PHONE)  # type: ignore[arg-type]
    assert find_violations(page, "target-size", "scrollable-region-focusable") == []
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    overflow = (
        "[...document.querySelectorAll('main, .table')].map((box) => box.scrollWidth - box.clientWidth)"
    )
    assert set(page.evaluate(overflow)) == {0}


def find_violations(page: Page, *rules: str) -> list[str]:
    """Returns axe's violations of the given rules, or of all rules."""
    options = {"runOnly": {"type": "rule", "values": rules}} if rules else {}
    violations = Axe().run(page, options=options).response["violations"]
    found = (f"{violation['id']}: {node['html']}" for violation in violations for node in violation["nodes"])
    return [each for each in found if not OPEN_FOLDER.match(each)]
