"""Generates docs/images/console.png, a screenshot of the console on a new three-node cluster.

.venv/bin/python -m tests.documentation.picture_console [FILE]
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

from cluster.local import LocalCluster, find_base_port
from raftkv.client import SyncClient
from tests.console.browser import chromium

OUTPUT = Path(__file__).resolve().parents[2] / "docs" / "images" / "console.png"
SIZE = {"width": 1120, "height": 600}
SELECTED_KEY = "shop/checkout/limits"
VALUES = {
    "billing/currency": "EUR",
    "billing/vat/de": "19",
    "flags/new-basket": "on",
    "shop/catalogue/page-size": "48",
    "shop/checkout/countries": "de fr nl",
}


def fill(client: SyncClient) -> None:
    for key, value in VALUES.items():
        client.put(key, value.encode())
    for per_minute, timeout in ((50, "2s"), (80, "2s"), (80, "5s")):
        limits = {
            "requests_per_minute": per_minute,
            "payment": {"timeout": timeout, "retries": 3},
            "regions": ["eu-west", "us-east"],
        }
        client.put(
            SELECTED_KEY, json.dumps(limits, indent=2).encode() + b"\n", content_type="application/json"
        )


def take_screenshot(url: str, path: Path) -> None:
    with chromium() as browser:
        page = browser.new_page(viewport=SIZE, device_scale_factor=1.5)  # type: ignore[arg-type]
        page.goto(f"{url}/#/keys/{SELECTED_KEY.replace('/', '%2F')}")
        page.get_by_text("members reachable").wait_for()
        page.get_by_role("treeitem", name="limits").wait_for()
        page.locator("summary").nth(2).wait_for()
        page.screenshot(path=path)


def main() -> None:
    path = Path(sys.argv[1]) if len(sys.argv) > 1 else OUTPUT
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory), base_port=find_base_port()) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls()) as client:
            fill(client)
        take_screenshot(cluster.api_url("n1"), path)
        cluster.stop_all()
    print(f"drawn: {path}")


if __name__ == "__main__":
    main()
