"""With authentication on, the console shows what a token permits, and no errors about the rest."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from raftkv.client import ClientError, SyncClient
from tests.console.accessibility import find_violations
from tests.console.browser import sign_in
from tests.console.conftest import OpenPage
from tests.console.guarded import admin, nodes
from tests.support.local_cluster import LocalCluster

__all__ = ["admin", "nodes"]

pytestmark = pytest.mark.soak


def test_a_token_signs_a_user_in_until_sign_out(
    nodes: LocalCluster, admin: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n1"), key="other/secret")
    expect(page.get_by_role("textbox", name="Token")).to_be_visible()
    assert find_violations(page) == []
    sign_in(page, "rkv_0000000000000000_" + "0" * 64)
    expect(page.get_by_text("This node does not recognize that token.")).to_be_visible()
    sign_in(page, nodes.token)
    expect(page.get_by_role("textbox", name="Value")).to_have_value("hidden")
    page.reload()
    expect(page.get_by_role("textbox", name="Value")).to_have_value("hidden")
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("textbox", name="Token")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_a_restricted_token_sees_only_what_it_may_access(
    nodes: LocalCluster, admin: SyncClient, open_page: OpenPage
) -> None:
    created = admin.create_token("reader", [("read", "app/")])
    page = open_page(nodes.api_url("n2"))
    sign_in(page, created["token"])
    expect(page.get_by_role("treeitem", name="limits")).to_be_visible()
    expect(page.get_by_role("treeitem")).to_have_count(2)
    expect(page.get_by_role("button", name="New key")).to_be_hidden()
    page.get_by_role("treeitem", name="limits").click()
    value = page.get_by_role("textbox", name="Value")
    expect(value).to_have_value("{}")
    expect(value).not_to_be_editable()
    expect(page.get_by_role("button", name="Save…")).to_have_count(0)
    expect(page.get_by_role("link", name="Tokens")).to_have_count(0)
    page.get_by_role("link", name="app/").click()
    expect(page.get_by_role("button", name="Export")).to_be_visible()
    expect(page.get_by_role("button", name="Delete folder…")).to_have_count(0)
    page.get_by_role("searchbox").fill("e")
    expect(page.get_by_text("0 matches in 1 key")).to_be_visible()
    for view in ("Changes", "Locks", "Cluster"):
        page.get_by_role("link", name=view).click()
        expect(page.locator("main > *")).to_be_visible()
    expect(page.get_by_role("region", name="Members")).to_contain_text("n3")
    expect(page.get_by_role("link", name="Backups")).to_have_count(0)
    assert page.get_by_role("alert").filter(visible=True).count() == 0


def test_a_role_with_a_single_key_does_not_hide_the_tree(
    nodes: LocalCluster, admin: SyncClient, open_page: OpenPage
) -> None:
    """etcd's API can grant a key or a range, and such a grant has no prefix."""
    admin.set_role("mixed", [("read", "app/")])
    page = open_page(nodes.api_url("n1"))
    granted = page.request.post(
        f"{nodes.api_url('n1')}/v3/auth/role/grant",
        data={"name": "mixed", "perm": {"key": "eA=="}},
        headers={"Authorization": f"Bearer {nodes.token}"},
    )
    assert granted.ok
    sign_in(page, admin.create_token("mixed", ["mixed"])["token"])
    expect(page.get_by_role("treeitem", name="limits")).to_be_visible()


def test_a_revoked_token_returns_to_sign_in(
    nodes: LocalCluster, admin: SyncClient, open_page: OpenPage
) -> None:
    created = admin.create_token("brief", [("read", "app/")])
    page = open_page(nodes.api_url("n1"))
    sign_in(page, created["token"])
    expect(page.get_by_role("treeitem", name="limits")).to_be_visible()
    admin.revoke_token(created["id"])
    expect(page.get_by_role("textbox", name="Token")).to_be_visible()


def test_an_administrator_creates_and_revokes_a_token(
    nodes: LocalCluster, admin: SyncClient, open_page: OpenPage
) -> None:
    page = open_page(nodes.api_url("n2"), view="tokens")
    sign_in(page, nodes.token)
    page.get_by_role("button", name="New token").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("textbox", name="Name").fill("not allowed")
    dialog.get_by_role("textbox", name="Prefix").fill("app/")
    dialog.get_by_role("button", name="Add a grant").click()
    dialog.get_by_role("combobox", name="Role").last.select_option("operator")
    dialog.get_by_role("button", name="Create").click()
    expect(dialog.get_by_role("alert")).to_contain_text("name")
    assert find_violations(page) == []
    dialog.get_by_role("textbox", name="Name").fill("deploy")
    dialog.get_by_role("button", name="Create").click()
    secret = dialog.get_by_role("textbox", name="Token").input_value()
    dialog.get_by_role("button", name="Done").click()
    expect(page.get_by_role("row", name="deploy")).to_contain_text("read app/operator")
    assert secret not in page.content()
    assert find_violations(page) == []
    with SyncClient(nodes.api_url("n2"), token=secret) as deploy:
        assert deploy.get("app/limits").value == b"{}"
        with pytest.raises(ClientError, match="forbidden"):
            deploy.get("other/secret")
        page.get_by_role("button", name="Revoke deploy").click()
        dialog.get_by_role("button", name="Revoke").click()
        expect(page.get_by_text("Revoked deploy.")).to_be_visible()
        with pytest.raises(ClientError, match="unauthenticated"):
            deploy.get("app/limits")


def test_a_token_for_every_key_takes_an_explicit_choice(nodes: LocalCluster, open_page: OpenPage) -> None:
    page = open_page(nodes.api_url("n1"), view="tokens", timezone_id="Asia/Tokyo")
    sign_in(page, nodes.token)
    page.get_by_role("button", name="New token").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name").fill("auditor")
    page.keyboard.press("Enter")
    expect(dialog.get_by_label("Prefix")).to_be_focused()
    dialog.get_by_label("Every key").check()
    dialog.get_by_label("Rate limit").fill("50")
    page.keyboard.press("Enter")
    expect(dialog.locator("dd")).to_contain_text(["read every key", "GMT+9", "50/s"])
