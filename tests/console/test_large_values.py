"""Large values in the console, on real nodes."""

import hashlib

import pytest
from playwright.sync_api import expect

from cluster.local import find_base_port
from tests.console.browser import choose_from_menu
from tests.contract.large_values import LARGE
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    flags = ["--values-in-store", "--snapshots", (folder / "store").as_uri()]
    with LocalCluster(folder / "nodes", nodes=1, base_port=find_base_port(), extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        wait_until(lambda: cluster.status("n1")["scrub"], "values are not in the store")
        yield cluster


def test_a_large_value_is_uploaded_shown_and_downloaded(nodes, client, open_page):
    client.put("app/film", LARGE[::-1])
    page = open_page(nodes.api_url("n1"), key="app/film")
    expect(page.locator(".facts")).to_contain_text("1 MiB")
    expect(page.get_by_role("textbox", name="Value")).to_be_hidden()
    with page.expect_file_chooser() as chooser:
        choose_from_menu(page, "Upload…")
    chooser.value.set_files({"name": "film.mp4", "mimeType": "video/mp4", "buffer": LARGE})
    page.get_by_role("dialog").get_by_role("button", name="Upload", exact=True).click()
    expect(page.locator(".digest")).to_contain_text(hashlib.sha256(LARGE).hexdigest())
    assert client.get_item("app/film").content_type == "video/mp4"
    with page.expect_download() as download:
        choose_from_menu(page, "Download")
    assert download.value.path().read_bytes() == LARGE

    page.goto(f"{nodes.api_url('n1')}/#/cluster")
    expect(page.get_by_text("1 MiB offloaded")).to_be_visible()
    page.goto(f"{nodes.api_url('n1')}/#/keys/app%2Ffilm")
    page.get_by_role("link", name="app/").click()
    page.get_by_role("button", name="Export").click()
    expect(page.get_by_text("this format does not support large values")).to_be_visible()
