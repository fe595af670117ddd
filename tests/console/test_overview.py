"""The console says which cluster it shows, what uses its space, and what is wrong with it."""

import re

import pytest
from playwright.sync_api import expect

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    flags = [
        f"--snapshots=file://{folder}/store",
        f"--mirror=file://{folder}/store2",
        "--cluster-name=staging",
    ]
    with LocalCluster(folder, nodes=1, base_port=find_base_port(1), extra_args=flags) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        yield cluster


def test_usage_names_its_cluster_and_accounts_for_every_key(nodes, client, open_page):
    client.put("motd", "hello")
    page = open_page(nodes.api_url("n1"), view="usage")
    expect(page).to_have_title("staging · Usage · raftkv")
    expect(page.locator("#cluster")).to_have_text(f"staging {client.status()['cluster_id'][:8]}")
    expect(page.get_by_role("row", name="directly").locator("td")).to_contain_text(["1", "9 bytes"])


def test_a_missing_store_is_one_problem_and_not_the_mirrors(nodes, client, open_page):
    wait_until(lambda: client.status()["mirror"]["lag_s"] is not None)
    (nodes.data_dir / "store").rename(nodes.data_dir / "unmounted")
    client.put("app/later", "")
    page = open_page(nodes.api_url("n1"), view="backups")
    expect(page.locator(".alarms li")).to_have_text([re.compile("log_archive_failing, mirror_failing")])
    expect(page.locator("#health")).to_have_text("The backup store is failing; tolerates no failure")
    expect(page.locator(".figures")).to_contain_text("waiting for the backup store")
