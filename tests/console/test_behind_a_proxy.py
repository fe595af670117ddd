"""The console and the client work behind a proxy that compresses, on a node with tiny pages."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import fields
from itertools import cycle

import pytest
import requests
from playwright.sync_api import expect

from cluster.diagnosis.clients import ClientLoad
from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.console.conftest import OpenPage
from tests.deployed.proxy import compressing_proxy
from tests.support.local_cluster import LocalCluster

pytestmark = pytest.mark.needs("nginx")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("console")
    limits = ["--list-items-max=2", "--timeout-seconds-max=5"]
    flags = [*limits, f"--snapshots=file://{folder}/store", "--values-in-store"]
    with LocalCluster(folder, nodes=1, base_port=find_base_port(1), tls=True, extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


@pytest.fixture(scope="module")
def url(nodes: LocalCluster) -> Iterator[str]:
    with compressing_proxy(nodes) as url:
        yield url


@pytest.fixture
def client(nodes: LocalCluster, url: str) -> Iterator[SyncClient]:
    with SyncClient(url, tls=nodes.client_tls, timeout_s=100, cache_bytes_max=1 << 20) as client:
        yield client


def test_the_console_edits_and_lists(url: str, client: SyncClient, open_page: OpenPage) -> None:
    for name in ("one", "two", "three", "zero"):
        client.put(f"app/{name}", "old", ttl_s=600)
    page = open_page(url, key="app/one", ignore_https_errors=True)
    expect(page.get_by_text("zero", exact=True)).to_be_visible()
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("old")
    client.put("app/one", "watched")
    expect(value).to_have_value("watched")
    value.fill("new")
    page.get_by_role("button", name="Save…").click()
    page.get_by_role("dialog").get_by_role("button", name="Save").click()
    expect(page.get_by_text("Saved as revision")).to_be_visible()
    assert client.get("app/one").value == b"new"

    page.get_by_role("link", name="Locks").click()
    expect(page.get_by_role("row", name="app/zero")).to_be_visible()
    page.get_by_role("link", name="Usage").click()
    expect(page.get_by_role("button", name="app/", exact=True)).to_be_visible()


def test_the_client_reads_values_of_any_size(client: SyncClient) -> None:
    written = client.put("small", "text")
    assert [client.get("small").revision for _ in range(2)] == [written.revision] * 2
    client.put("large", bytes(2 << 20) + b"end")
    with client.open("large") as file:
        file.seek(2 << 20)
        assert (file.size, file.read()) == ((2 << 20) + 3, b"end")


def test_the_refusal_of_a_weak_tag_names_what_works(nodes: LocalCluster, url: str) -> None:
    with requests.Session() as http:
        http.trust_env, http.verify, key = False, str(nodes.tls_dir / "ca.pem"), f"{url}/v1/kv/tagged"
        revision = http.put(key, b"old").json()["revision"]
        assert (tag := http.get(key).headers["ETag"]) == f'W/"{revision}"'
        assert "?if_revision=" in http.put(key, b"new", headers={"If-Match": tag}).json()["detail"]
        assert [http.put(f"{key}?if_revision={revision}", b"new").status_code for _ in range(2)] == [200, 412]


def test_a_folder_is_deleted_in_batches_up_to_a_concurrent_write(url, client, open_page) -> None:
    for name in "abcde":
        client.put(f"old/{name}", "")
    page = open_page(url, key="old/", ignore_https_errors=True)
    confirm = page.get_by_role("dialog").get_by_role("button", name="Delete")
    page.get_by_role("button", name="Delete folder…").click()
    confirm.wait_for()
    client.put("old/d", "new")
    confirm.click()
    expect(page.get_by_text("Stopped after deleting 2 keys")).to_contain_text("another client has modified")
    assert [item.key for item in client.list("old/")] == ["old/c", "old/d", "old/e"]
    page.get_by_role("button", name="Delete folder…").click()
    confirm.click()
    expect(page.get_by_text("Deleted 3 keys.")).to_be_visible()


def test_the_charts_compare_only_scrapes_of_the_same_node(url: str, open_page: OpenPage) -> None:
    page, turns = open_page(url, ignore_https_errors=True), cycle((1, 2))

    def scrape(route) -> None:
        number = next(turns)
        body = f'raftkv_key_requests_total{{kind="write"}} {1_000_000 * number}\n'
        route.fulfill(body=body, headers={"Raftkv-Served-By": f"idle{number}"})

    page.route("**/metrics", scrape)
    rates = page.evaluate(
        """async () => {
          const script = document.querySelector('script[type=module]').src;
          const { activity } = await import(new URL('activity.js', script));
          activity.isWatched = true;
          for (let n = 0; n < 5; n++) await new Promise((r) => activity.addEventListener('point', r));
          return activity.points.slice(-2).map((point) => point.writes);
        }"""
    )
    assert rates == [0, 0]


def test_the_usage_view_compares_only_readings_of_the_same_node(url: str, open_page: OpenPage) -> None:
    page, readings = open_page(url, ignore_https_errors=True), []

    def read(route) -> None:
        number = 1 + len(readings) % 2
        client = dict.fromkeys((each.name for each in fields(ClientLoad)), 0) | {
            "client": "idle",
            "name": None,
            "connections": 1,
        }
        client |= {"requests": 1_000_000 * number, "busy_seconds": 0}
        readings.append(number)
        document = {"node": f"idle{number}", "clients": [client]}
        if len(readings) <= 2:
            route.fulfill(json=document, headers={"Raftkv-Served-By": f"idle{number}"})

    page.route("**/v1/usage/clients*", read)
    page.get_by_role("link", name="Usage").click()
    expect(page.get_by_text("Only the clients of idle2")).to_be_visible()
    assert not re.search(r"[2-9]|\d\d", page.get_by_role("row", name="idle").inner_text())
