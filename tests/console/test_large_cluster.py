"""What the console costs a node of seven, with 300,000 keys and 30,000 leases. `-s` prints the figures."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.console.browser import sign_in, visit
from tests.deployed.cluster import deployed

pytestmark = pytest.mark.soak

KEYS = 300_000
VIEWS = [("Keys",), ("Locks",), ("Cluster",), ("Changes", "Usage"), ("Backups", "Tokens")]  # by follower
SHOWN = {"Locks": "worker-7", "Keys": "300,001 keys"}
REQUESTS_MAX = 50
WINDOW_S = 65  # longer than the rest after a scan of all keys
CORE_SHARE_MAX = 0.02


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def test_every_view_takes_few_requests_and_little_cpu(tmp_path, open_page):
    settings = {"memory_bytes_max": "1GiB", "snapshot_entries_max": 1_000_000}
    with deployed(tmp_path, settings, nodes=7) as cluster, cluster.client() as client:
        for first in range(0, KEYS, 100):
            # The leases are spread over all keys, which is the worst case for the search for locks.
            puts = (
                {"key": f"team{n // 3000}/{n}", "value": "v"} | ({} if n % 10 else {"ttl": "2h"})
                for n in range(first, first + 100)
            )
            client.txn(success=[{"put": put} for put in puts])
        client.create_snapshot()
        # An idle node's CPU time drifts, so the control is a follower without a console at the same time.
        control, *followers, _leader = cluster.stopping_order()
        views, opening = dict(zip(followers, VIEWS, strict=True)), {}
        with client.lock("zeta", ttl_s=600, value="worker-7"):
            for node, view in ((name, each) for name in views for each in views[name]):
                page, urls = open_page(cluster.api_url(node), view=view.lower(), ignore_https_errors=True), []
                page.on("request", lambda request, urls=urls: urls.append(request.url))
                sign_in(page, cluster.token)
                visit(page, view)
                expect(page.locator("[aria-busy], .loading, main :not(:defined)")).to_have_count(0)
                expect(page.locator("main")).to_contain_text(SHOWN.get(view, ""))
                opening[view] = sum("/v1/" in url and "/v1/status" not in url for url in urls)
            before = {node: cpu_seconds(cluster.pid(node)) for node in (control, *followers)}
            began = time.monotonic()
            while (elapsed_s := time.monotonic() - began) < WINDOW_S:
                client.put("team0/busy", "")  # Some views refresh only after a change.
                page.wait_for_timeout(1000)
            shares = {node: (cpu_seconds(cluster.pid(node)) - before[node]) / elapsed_s for node in before}
    costs = {views[node]: round(shares[node] - shares[control], 4) for node in followers}
    print(f"requests: {opening}\nshares of a core: {costs}\nthe control's: {shares[control]:.4f}")
    assert max(opening.values()) <= REQUESTS_MAX
    assert max(costs.values()) < CORE_SHARE_MAX
