"""The console on a deployed cluster: for an administrator and for a team, and through outages."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from tests.console.accessibility import check_accessibility, find_violations
from tests.console.browser import choose_from_menu, sign_in, visit
from tests.console.conftest import FROM_NODE
from tests.deployed.caller import Caller, NotServed
from tests.deployed.cluster import deployed
from tests.support.waiting import wait_settled, wait_until

pytestmark = pytest.mark.soak

AWKWARD = 'shop/../<b>it\'s "$(echo x)" `y` !{a,b}[1]&ä\\/'
# What each view shows once it has loaded.
TEAM_VIEWS = {
    "Keys": "motd",
    "Changes": "shop/",
    "Locks": "worker-7",
    "Usage": "shop/carts/",
    "Cluster": "Members",
}
ADMIN_VIEWS = {
    **TEAM_VIEWS,
    "Keys": "shop/",
    "Usage": "The cluster has",
    "Backups": "Any point in time",
    "Tokens": "read shop/",
}
NEED_A_LEADER = ("Locks", "Usage", "Tokens")  # for leases, quotas and tokens


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("console")
    with deployed(directory, {"mirror": (directory / "mirror").as_uri()}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster):
    """Its lock's lease comes after several pages of others."""
    team = cluster.add_team("shop")
    with cluster.client(team) as client, Caller(cluster, "n1", team.token) as call:
        client.put("shop/motd", "welcome")
        client.batch(
            ({"key": f"shop/carts/{n}", "value": "", "ttl": "1h"} for n in range(60)), lambda _: None
        )
        call("POST", "/v1/locks/shop%2Fnightly", {"ttl": "1h", "value": "worker-7"})
    return team


@pytest.fixture
def follower(cluster):
    wait_settled(cluster)
    return cluster.stopping_order()[0]


@pytest.fixture
def console(cluster, follower, open_page):
    def signed_in(team=None, **options):
        page = open_page(cluster.api_url(follower), ignore_https_errors=True, timezone_id="UTC", **options)
        sign_in(page, team.token if team else cluster.token)
        expect(page.locator("#health")).not_to_be_empty()
        return page

    return signed_in


def run(cluster, *words):
    """Playwright occupies this thread's event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(cluster.run, *words).result()


def press(scope, name):
    scope.get_by_role("button", name=name, exact=True).click()


def test_every_view_tells_the_truth_through_outages(cluster, shop, follower, console):
    admin, team = console(view="cluster"), console(shop, view="cluster")
    pages = {admin: ADMIN_VIEWS, team: TEAM_VIEWS}

    def failures(page):
        return page.locator(".failed").filter(visible=True)

    def tour(state, failing=()):
        def reported():
            health = json.loads(run(cluster, "cluster", "health", "--json").stdout)
            return health["state"] == state and health

        health = wait_until(reported)
        for page, views in pages.items():
            visit(page, "Cluster")
            expect(page.locator(".summary h2")).to_contain_text(state.title())
            expect(page.locator(".summary")).to_contain_text(f"{health['reachable']} of 3 voters")
            expect(page.locator(".member.bad .name")).to_have_text(
                [each for each in cluster.names if not cluster.alive(each)]
            )
            if state == "down":
                expect(page.locator("#warning")).to_contain_text("Showing its local data")
            else:
                expect(page.locator("#warning")).to_be_hidden()
                expect(page.locator(".member.leader .name")).to_have_text(health["leader"])
                expect(page.locator(".summary")).to_contain_text(
                    f"tolerates {health['failures_tolerated'] or 'no'} failure"
                )
            for view, text in views.items():
                visit(page, view)
                if view in failing:
                    expect(failures(page).first).to_contain_text("can't be read now")
                if view != "Tokens" or view not in failing:
                    expect(page.locator("main")).to_contain_text(text)
                if view not in failing:
                    expect(page.locator("[aria-busy]")).to_have_count(0)
                    expect(failures(page)).to_have_count(0)

    tour("healthy")
    cluster.kill(leader := cluster.wait_leader())
    tour("degraded")
    expect(team.locator(".events")).to_contain_text(f"replacing {leader}")
    expect(team.locator(".chart .election").first).to_be_attached()
    expect(team.locator(".link.broken")).to_have_count(2)

    cluster.kill(next(name for name in cluster.running() if name != follower))
    tour("down", NEED_A_LEADER)
    with Caller(cluster, follower, shop.token) as call:

        def charts_an_error():
            with pytest.raises(NotServed):
                call("PUT", "/v1/kv/shop/refused?timeout=0.2", b"")
            return team.get_by_role("img", name=re.compile(r"writes 0, errors [\d.]*[1-9]")).count()

        wait_until(charts_an_error)
    expect(team.get_by_role("img", name="Write latency")).to_contain_text("No writes served")
    check_accessibility(team)
    team.evaluate("location.hash = '#/keys/shop/motd'")
    team.reload()
    expect(team.get_by_role("textbox", name="Value")).to_have_value("welcome")
    for view in TEAM_VIEWS:  # Their modules must arrive before the node dies.
        team.evaluate(f"customElements.whenDefined('{view.lower()}-view').then(() => 0)")

    cluster.kill(follower)
    for page, views in pages.items():
        expect(page.locator("#warning")).to_contain_text("has not responded since")
        for view in reversed(views):
            visit(page, view)
            if view == "Cluster":
                expect(page.locator(".badge.unknown")).to_have_count(2)
                expect(page.locator(".badge.good, .member.leader")).to_have_count(0)
            else:
                expect(failures(page).first).to_contain_text("not responding")

    cluster.start_all()
    for page, views in pages.items():  # The open view recovers by itself.
        expect(page.get_by_role("treeitem", name=views["Keys"])).to_be_visible()
        expect(failures(page)).to_have_count(0)
    tour("healthy")


def test_a_chosen_moment_gives_commands_that_restore_it(cluster, console, tmp_path, monkeypatch):
    key = f"{AWKWARD}price"
    with cluster.client() as client:
        client.put(key, "right")
        snapshot = client.create_snapshot()["id"]
        moment = datetime.fromtimestamp(int(datetime.now(UTC).timestamp()) + 2, UTC)
        assert (
            run(cluster, "backup", "pin", snapshot, "--reason", "<i>sale", "--from", cluster.store).returncode
            == 0
        )
        wait_until(lambda: (datetime.now(UTC) - moment).total_seconds() > 1)
        client.put(key, "wrong")
        client.create_snapshot()
        page = console(view="backups")
        expect(page.locator(".figures")).to_contain_text(
            re.compile(r"Backup(up to date|\d+ s behind).*Mirror(up to date|\d+ s behind)")
        )
        page.get_by_label("Moment").fill("2001-01-01T00:00")
        expect(page.get_by_text("can't be restored")).to_be_visible()
        page.get_by_label("Moment").fill(f"{moment:%FT%T}".removesuffix(":00"))
        page.get_by_label("Prefix to revert").fill(AWKWARD)
        expect(page.locator(".command").first).to_contain_text(
            re.compile(r"revert --endpoints https://\S+ --dry-run")
        )
        expect(page.locator(".timeline")).to_contain_text("Set RAFTKV_TOKEN")
        revert = page.get_by_role("group", name="Revert").locator("code").inner_text()
        words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {revert}"], text=True).splitlines()
        assert (result := run(cluster, *words[1:], "--yes")).returncode == 0, result.stderr
        assert client.get(key).value == b"right"

    press(page.get_by_role("row", name="pinned: <i>sale"), "Choose")
    restore = shlex.split(page.get_by_role("group", name="Restore a copy").locator("code").inner_text())
    assert restore[-2:] == ["--id", snapshot]
    monkeypatch.chdir(tmp_path)
    assert (result := run(cluster, *restore[1:])).returncode == 0, result.stderr
    expect(page.locator("svg.pinned")).to_have_count(1)
    press(page, "Take a snapshot")
    expect(page.get_by_text("The leader has started a snapshot")).to_be_visible()
    check_accessibility(page)


def test_copied_curl_commands_read_and_write_an_awkward_key(cluster, shop, console, tmp_path):
    key, kind = f"{AWKWARD}line\nbreak", "text/plain; a='$b'"
    environment = {
        "PATH": os.environ["PATH"],
        "RAFTKV_TOKEN": shop.token,
        "CURL_CA_BUNDLE": str(cluster.tls_dir / "ca.pem"),
    }

    def paste(name):
        press(page.get_by_role("group", name=name), "Copy")
        expect(page.get_by_role("group", name=name)).to_contain_text("Copied")
        command = page.evaluate("navigator.clipboard.readText()")
        assert shop.token not in command
        return subprocess.check_output(["sh", "-c", command], env=environment, cwd=tmp_path)

    with cluster.client(shop) as client:
        client.put(key, "old", content_type=kind)
        page = console(shop, key=key, permissions=["clipboard-read", "clipboard-write"])
        choose_from_menu(page, "Copy as curl…")
        assert paste("Read it") == b"old"
        with pytest.raises(subprocess.CalledProcessError) as without_file:
            paste("Update the key from the file")
        (tmp_path / "value").write_text("new")
        subprocess.check_call(without_file.value.cmd, env=environment, cwd=tmp_path)
        assert (client.get(key).value, client.get(key).content_type) == (b"new", kind)
    assert find_violations(page) == []
    page.get_by_role("dialog").get_by_role("link", name="reference").click()
    expect(page.get_by_text("Read one key", exact=True)).to_be_visible()


def test_a_team_is_set_up_without_a_terminal(cluster, console):
    page, prefix = console(view="tokens"), "<b>ads & co/"
    dialog = page.get_by_role("dialog")
    press(page, "New role")
    dialog.get_by_label("Name").fill("ads")
    dialog.get_by_label("Prefix").fill(prefix)
    press(dialog, "Save")
    press(page, "Edit the role ads")
    dialog.get_by_role("combobox").select_option("write")
    press(dialog, "Save")
    expect(page.get_by_role("region", name="Roles")).to_contain_text(f"write {prefix}")
    press(page, "New token")
    dialog.get_by_label("Name").fill("ads")
    dialog.get_by_role("combobox", name="Role").select_option("ads")
    press(dialog, "Create")
    token = dialog.get_by_role("textbox", name="Token").input_value()
    press(dialog, "Done")

    visit(page, "Usage")
    press(page, "New token quota")
    dialog.get_by_role("combobox", name="Token").select_option(token.split("_")[1])
    dialog.get_by_label("Leases").fill("7")
    press(dialog, "Save")
    expect(page.get_by_role("row", name="token ads")).to_contain_text("0 of 7")
    press(page, "New prefix quota")
    dialog.get_by_role("textbox", name="Prefix").fill(prefix)
    dialog.get_by_label("Size").fill("1.5")
    press(dialog, "Save")
    press(page, f"Edit the quota of {prefix}")
    dialog.get_by_label("Keys").fill("1")
    assert find_violations(page) == []
    press(dialog, "Save")
    meter = page.get_by_role("meter", name=f"Keys of {prefix}")
    expect(meter).to_have_attribute("aria-valuenow", "0")
    with Caller(cluster, "n1", token) as call:
        call("PUT", f"/v1/kv/{quote(prefix)}1", b"")
        expect(meter).to_have_attribute("aria-valuenow", "100")
        assert [(each["bytes_max"], each["keys_max"]) for each in call("GET", "/v1/quotas")["prefixes"]] == [
            (3 << 19, 1)
        ]
        press(page, f"Edit the quota of {prefix}")
        press(dialog, "Remove the quota")
        expect(meter).to_have_count(0)
        call("PUT", f"/v1/kv/{quote(prefix)}2", b"")


def test_revoking_a_token_names_those_that_go_with_it(cluster, console):
    token = cluster.token
    for name in ("head", "deputy", "robot"):
        with cluster.client(token=token) as client:
            token = client.create_token(name, [("admin", "ops/")])["token"]
    page = console(view="tokens")
    dialog = page.get_by_role("dialog")
    press(page, "Revoke head")
    expect(dialog.get_by_role("listitem")).to_have_count(2)
    press(dialog, "Hand them over to me first")
    expect(dialog.get_by_role("row", name="deputy")).to_contain_text("no other token")
    press(dialog, "Hand over and revoke")
    expect(page.get_by_text("Revoked head.")).to_be_visible()
    press(page, "Revoke deputy")
    expect(dialog.get_by_role("listitem")).to_contain_text("robot")
    press(dialog, "Revoke")
    expect(page.get_by_text("Revoked deputy, robot.")).to_be_visible()
    check_accessibility(page)


def test_edits_neither_widen_a_role_nor_undo_a_change_of_a_quota(cluster, console):
    with cluster.client() as client:
        client.set_prefix_quota("mail/", keys_max=5)
        page = console(view="usage")
        dialog = page.get_by_role("dialog")
        press(page, "Edit the quota of mail/")
        dialog.get_by_label("Keys").fill("6")
        client.set_prefix_quota("mail/", keys_max=5, bytes_max=1000)
        press(dialog, "Save")
        expect(dialog).to_contain_text("was changed by another client")
        press(dialog, "Cancel")
        expect(page.get_by_role("row", name="mail/")).to_contain_text("of 1,000 bytes")
    visit(page, "Tokens")
    press(page, "New role")
    dialog.get_by_label("Prefix").fill("mail/")
    press(dialog, "Add a grant")
    expect(dialog.get_by_label("Prefix").last).to_have_value("mail/")


def test_an_open_console_follows_its_role(cluster, shop, console):
    page = console(cluster.add_team("guest"), view="locks")
    expect(page.locator("[aria-busy]")).to_have_count(0)
    with cluster.client() as client:
        client.set_role("guest", [("read", "guest/"), ("read", "shop/")])
    expect(page.locator("main")).to_contain_text("worker-7")
    expect(page.locator("main")).to_contain_text("may read: guest/, shop/")
    visit(page, "Usage")
    press(page.get_by_text("This token may read"), "shop/")
    expect(page.locator("main")).to_contain_text("shop/carts/")
    visit(page, "Changes")
    press(page.get_by_text("This token may read"), "shop/")
    expect(page.locator("summary").first).to_contain_text("shop/")


def test_a_rate_limit_is_not_an_outage(cluster, shop, console):
    with cluster.client() as client:
        token = client.create_token("slow", ["shop"], rate=5)["token"]
    page = console(SimpleNamespace(token=token), view="locks")
    expect(page.get_by_role("region", name="Leases")).to_contain_text("shop/carts/")
    page.route("**/v1/status", lambda route: route.fulfill(status=429, json={"code": "rate_limited"}))
    expect(page.locator("#warning")).to_contain_text("over its rate limit")
    page.unroute("**/v1/status")
    expect(page.locator("#warning")).to_be_hidden()


def test_a_badly_pasted_token_can_be_corrected(cluster, follower, open_page):
    page = open_page(cluster.api_url(follower), ignore_https_errors=True)
    sign_in(page, "rkv_12…")
    expect(page.get_by_text("Invalid token")).to_be_visible()
    sign_in(page, cluster.token)
    expect(page.locator("#health")).not_to_be_empty()


def test_changes_that_a_hidden_tab_missed_show_their_own_time(cluster, shop, console):
    set_hidden = """(value) => {
        Object.defineProperty(document, 'hidden', { value, configurable: true });
        document.dispatchEvent(new Event('visibilitychange'));
    }"""
    page = console(shop, view="cluster")
    with page.expect_response("**/v1/watch?*"):
        visit(page, "Changes")
    page.evaluate(set_hidden, True)
    with cluster.client(shop) as client:
        client.put("shop/missed", "")
    page.clock.set_system_time("2100-01-01")  # Only a time of another day has a date.
    page.evaluate(set_hidden, False)
    expect(page.locator("summary").first).to_contain_text(re.compile(r"^20\d\d-.*shop/missed"))


def test_sizes_from_a_stale_copy_are_counted_again(cluster, shop, follower, console):
    page = console(shop, view="cluster")
    status = cluster.status(follower) | {"ready": False}
    page.route("**/v1/status", lambda route: route.fulfill(json=status, headers=FROM_NODE))
    expect(page.locator("#warning")).to_contain_text("Showing its local data")
    visit(page, "Usage")
    expect(page.locator("main")).to_contain_text("shop/carts/")
    with cluster.client(shop) as client:
        client.put("shop/later/1", "")
    page.unroute("**/v1/status")
    expect(page.locator("main")).to_contain_text("shop/later/")
