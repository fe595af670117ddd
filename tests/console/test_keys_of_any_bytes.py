"""A key written through etcd's API may contain any bytes. The console shows it, and opens it by URL."""

from __future__ import annotations

import pytest

from raftkv.client import SyncClient
from raftkv.config.limits import Limits
from tests.console.browser import chromium
from tests.contract.conftest import start_node

pytestmark = [pytest.mark.soak, pytest.mark.needs("chromium")]


def test_a_key_that_is_not_text_can_be_found_and_opened() -> None:
    with SyncClient("http://127.0.0.1:1") as runner:
        node = runner.run(start_node(Limits()))
        url = f"http://127.0.0.1:{node.api.port}"
        with SyncClient(url) as client, chromium() as browser:
            client.put("ä\udcff/\udcfe=", "what is in it")
            client.put("text", "beside it")
            page = browser.new_page()
            page.goto(url)
            page.get_by_role("treeitem", name=r"ä\u{dcff}/").click()
            page.get_by_role("treeitem", name=r"\u{dcfe}=").click()
            page.get_by_text("what is in it").first.wait_for()
            page.reload()
            page.get_by_text("what is in it").first.wait_for()
            page.get_by_role("link", name="Changes").click()
            page.get_by_text(r"ä\u{dcff}/\u{dcfe}=").first.wait_for()
        runner.run(node.api.close())
