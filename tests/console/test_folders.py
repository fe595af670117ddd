"""Folders in the console: a table of their contents, an export and a delete."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from tests.console.conftest import FROM_NODE
from tests.unit.cluster.commands.running import run

pytestmark = pytest.mark.soak


@pytest.fixture
def shop(client):
    client.delete_prefix("shop")
    for key, value in {"currency": "EUR", "logo": b"\xff" * 2048, "vat/de": "19", "vat/fr": "20"}.items():
        client.put(f"shop/{key}", value)
    client.put("shopping", "beside the folder")


def test_a_folder_is_a_live_table_of_values_sizes_and_counts(nodes, client, shop, open_page):
    page = open_page(nodes.api_url("n1"), view="keys/shop/")
    expect(page.locator(".facts")).to_have_text("4 keys")
    for row in ("vat/ 2 keys", "currency EUR 3 bytes", "logo application/octet-stream 2 KiB"):
        expect(page.get_by_role("row", name=row)).to_be_visible()
    client.put("shop/vat/nl", "<b>21</b>")
    expect(page.locator(".facts")).to_have_text("5 keys")
    page.get_by_role("link", name="vat/").click()
    expect(page.get_by_role("row", name="nl <b>21</b>")).to_be_visible()
    page.get_by_role("link", name="de", exact=True).click()
    expect(page.get_by_role("textbox", name="Value")).to_have_value("19")
    page.get_by_role("heading").get_by_role("link", name="shop/").click()
    expect(page.locator(".facts")).to_have_text("5 keys")


def test_a_key_and_a_folder_of_the_same_name_can_both_be_reached(nodes, client, shop, open_page):
    page = open_page(nodes.api_url("n1"), key="shop")
    page.get_by_role("link", name="Open the folder shop/").click()
    client.put("shop/", "a key, too")
    page.get_by_role("table").get_by_role("link", name="shop/").click()
    page.reload()
    expect(page.get_by_role("textbox", name="Value")).to_have_value("a key, too")


def test_a_large_folder_is_fully_counted_and_paged(nodes, client, open_page):
    client.batch(({"key": f"large/{n}", "value": ""} for n in range(1050)), lambda result: None)
    page = open_page(nodes.api_url("n1"), key="large/")
    expect(page.locator(".facts")).to_have_text("1,050 keys")
    expect(page.locator("tbody tr")).to_have_count(100)
    page.get_by_role("button", name="Show more").click()
    expect(page.locator("tbody tr")).to_have_count(200)


def test_a_deleted_folder_can_be_restored_from_its_export(nodes, client, shop, open_page):
    before = {item.key: item.value for item in client.list("shop")}
    page = open_page(nodes.api_url("n2"), key="shop/")
    with page.expect_download() as download:
        page.get_by_role("button", name="Export").click()
    assert download.value.suggested_filename == "shop.ndjson"
    assert json.loads(download.value.path().read_bytes().splitlines()[-1])["count"] == 4

    page.get_by_role("button", name="Delete folder…").click()
    expect(page.get_by_role("dialog")).to_contain_text("This deletes 4 keys")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_text("Deleted 4 keys.")).to_be_visible()
    assert [item.key for item in client.list("shop")] == ["shopping"]

    # Playwright occupies this thread's event loop.
    words = ("kv", "import", str(download.value.path()), "--endpoints", nodes.api_url("n1"))
    with ThreadPoolExecutor() as pool:
        assert pool.submit(run, *words).result().exit_code == 0
    assert {item.key: item.value for item in client.list("shop")} == before


def test_a_truncated_export_is_not_saved(nodes, shop, open_page):
    page = open_page(nodes.api_url("n1"), key="shop/")
    truncated = '{"key":"shop/currency","value":"EUR"}\n'
    page.route("**/v1/export?*", lambda route: route.fulfill(body=truncated, headers=FROM_NODE))
    page.get_by_role("button", name="Export").click()
    expect(page.get_by_text("The export was interrupted")).to_be_visible()


def test_stray_spaces_in_keys_are_visible(nodes, client, open_page):
    names = {"a b": "a b", "a ": "a␣", " a": "␣a", "a  b": "a␣␣b", "a\xa0b": r"a\u{a0}b", "a\t": r"a\u{9}"}
    for name in names:
        client.put(f"spaces/{name}", "")
    page = open_page(nodes.api_url("n1"), key="spaces/")
    for label in names.values():
        expect(page.get_by_role("treeitem", name=label, exact=True)).to_be_visible()
        expect(page.get_by_role("link", name=label, exact=True)).to_be_visible()
    page.get_by_role("button", name="New key").click()
    page.get_by_role("textbox", name="Name").fill("spaces /b")
    expect(page.get_by_text("stray spaces or invisible characters: spaces␣/b")).to_be_visible()
