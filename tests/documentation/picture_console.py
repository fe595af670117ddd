"""Takes the pictures of the console in README and the manual, on five busy nodes in three zones.

.venv/bin/python -m tests.documentation.picture_console [DIRECTORY]
"""

from __future__ import annotations

import json
import math
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from playwright.sync_api import Page

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.console.browser import chromium, sign_in, visit
from tests.deployed.caller import Caller, NotServed
from tests.deployed.cluster import STEADY, DeployedCluster
from tests.support.waiting import wait_settled

OUTPUT = Path(__file__).resolve().parents[2] / "docs" / "images"
WIDTH = 1280
ZONES = {"n1": "dublin", "n2": "frankfurt", "n3": "frankfurt", "n4": "paris", "n5": "paris"}
SCENE_MS = 25_000  # before and after the election, so that the charts fill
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


@contextmanager
def traffic(cluster: DeployedCluster, node: str) -> Iterator[None]:
    """Reads and writes at a rate that slowly varies."""
    done = threading.Event()

    def work() -> None:
        with Caller(cluster, node, cluster.token) as call:
            while not done.wait(0.07 + 0.02 * math.sin(time.time() / 5)):
                with suppress(NotServed):
                    call("PUT", f"/v1/kv/shop/carts/{int(time.time()) % 40}", b"tea")
                    for key in list(VALUES)[:3]:
                        call("GET", f"/v1/kv/{key}")

    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            yield
        finally:
            done.set()
        working.result()


@contextmanager
def scene() -> Iterator[tuple[DeployedCluster, Page]]:
    """Yields the cluster, and the console of a follower."""
    with tempfile.TemporaryDirectory(prefix="kv-") as directory:
        settings = {**STEADY, "mirror": f"file://{directory}/mirror", "drill_interval": 30}
        with DeployedCluster(Path(directory), settings, nodes=5, base_port=find_base_port(5)) as cluster:
            cluster.node_settings = {name: {"zone": zone} for name, zone in ZONES.items()}
            cluster.start_all()
            wait_settled(cluster)
            with cluster.client() as client:
                fill(client)
                pinned = client.create_snapshot()["id"]
            cluster.run(
                "backup", "pin", pinned, "--reason", "before the sale", "--from", cluster.store
            ).check_returncode()
            node = cluster.stopping_order()[0]
            with chromium() as browser, traffic(cluster, node):
                page = browser.new_page(device_scale_factor=1.5, ignore_https_errors=True)
                page.set_default_timeout(120_000)
                page.goto(f"{cluster.api_url(node)}/#/cluster")
                sign_in(page, cluster.token)
                yield cluster, page


def shoot(page: Page, path: Path, down_to: str = "main > *") -> None:
    """Takes a picture that ends below the element `down_to`."""
    page.set_viewport_size({"width": WIDTH, "height": 640})
    page.evaluate("document.querySelector('main').scrollTo(0, 0)")
    bottom = page.locator(down_to).evaluate("(element) => element.getBoundingClientRect().bottom")
    page.set_viewport_size({"width": WIDTH, "height": round(bottom) + 10})
    page.mouse.move(0, 0)
    page.screenshot(path=path)


def take_pictures(cluster: DeployedCluster, page: Page, directory: Path) -> None:
    page.wait_for_timeout(SCENE_MS)
    cluster.kill(leader := cluster.wait_leader())
    page.get_by_text("was elected").wait_for()
    page.locator(".alarms").get_by_text(f"{leader} does not respond").wait_for()
    page.wait_for_timeout(4000)
    shoot(page, directory / "console-outage.png", ".charts")
    cluster.start(leader)
    with cluster.client() as client:
        client.create_snapshot()
    page.wait_for_timeout(SCENE_MS)
    page.get_by_role("heading", name="Healthy").wait_for()
    shoot(page, directory / "console.png", ".charts")

    visit(page, "Backups")
    page.get_by_text("passed at").wait_for()
    page.get_by_role("button", name="Refresh").click()
    page.get_by_label("Prefix to revert").fill("shop/")
    page.locator("rect.span").last.click(position={"x": 400, "y": 10})
    shoot(page, directory / "console-backups.png")

    page.evaluate(f"location.hash = '#/keys/{SELECTED_KEY}'")
    page.get_by_role("treeitem", name="limits").wait_for()
    page.locator("summary").nth(2).wait_for()
    shoot(page, directory / "console-key.png")


def main() -> None:
    directory = Path(sys.argv[1]) if len(sys.argv) > 1 else OUTPUT
    with scene() as (cluster, page):
        take_pictures(cluster, page, directory)
    print(f"drawn: {directory}/console*.png")


if __name__ == "__main__":
    main()
