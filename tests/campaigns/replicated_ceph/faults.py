"""Each fault breaks Ceph, checks what must still work, and repairs Ceph. None touches the nodes."""

from __future__ import annotations

import json
from itertools import combinations

from tests.campaigns.replicated_ceph.ceph import MONITORS, POOL, ReplicatedCeph
from tests.campaigns.replicated_ceph.deployment import Deployment, report
from tests.support.waiting import wait_until


def osd_crash(site: Deployment) -> None:
    primary, *_ = site.ceph.osds_of(f"{site.status()['cluster_id']}.log")
    site.ceph.kill(primary)
    site.check_reads()
    site.wait_archived()
    site.ceph.start(primary)


def host_loses_power(site: Deployment) -> None:
    host = site.ceph.osds_of("store")[0], "mon.a"
    site.ceph.freeze(*host)
    site.check_reads()
    site.wait_archived()
    site.ceph.kill(*host)
    site.ceph.start(*host)


def no_monitor_quorum(site: Deployment) -> None:
    site.ceph.kill("mon.a", "mon.b")
    site.check_reads()
    site.ceph.start("mon.a", "mon.b")


def below_min_size(site: Deployment) -> None:
    _, *failed = site.ceph.osds
    site.ceph.kill(*failed)
    site.check_reads()
    site.wait_backups_fail()
    site.ceph.start(*failed)


def full_pool(site: Deployment) -> None:
    site.ceph.command("osd pool set-quota", pool=POOL, field="max_bytes", val="100000")
    site.wait_backups_fail()
    site.check_reads()
    site.ceph.command("osd pool set-quota", pool=POOL, field="max_bytes", val="0")


def blocklist(site: Deployment) -> None:
    assert _blocklist_clients(site.ceph)
    site.check_reads()


def key_rotation(site: Deployment) -> None:
    """The key is revoked before the nodes get a new one. Blocklisting makes them authenticate again."""

    def has_effect() -> bool:
        _blocklist_clients(site.ceph)  # A node that was connecting may not have been listed the last time.
        return site.are_backups_failing()

    site.ceph.command("auth rm", entity="client.raftkv")
    wait_until(has_effect, "the fault had no effect")
    site.check_reads()
    site.ceph.authorize("raftkv", "rw")


def _blocklist_clients(ceph: ReplicatedCeph) -> int:
    """Blocklists the nodes' connections that have a session with a monitor, and returns their number."""
    sessions = [each for name in MONITORS for each in json.loads(ceph.run("ceph", "tell", name, "sessions"))]
    clients = [each["addrs"]["addrvec"][0] for each in sessions if each["entity_name"] == "client.raftkv"]
    for client in clients:
        ceph.command("osd blocklist", blocklistop="add", addr=f"{client['addr']}/{client['nonce']}")
    return len(clients)


def rebalance(site: Deployment) -> None:
    ceph = site.ceph
    ceph.add_osd()
    wait_until(lambda: any(ceph.osds[-1] in ceph.osds_of(name) for name in site.large_objects))
    site.check_reads()
    ceph.wait_clean()


def inactive_groups(site: Deployment) -> None:
    """Two of four OSDs fail. The store's identity stays readable, so the nodes' probes see no outage."""
    ceph = site.ceph
    if len(ceph.osds) < 4:
        rebalance(site)
    placements = [set(ceph.osds_of(name)) for name in site.large_objects]
    blocked = {
        pair: sum(each.issuperset(pair) for each in placements)
        for pair in combinations(ceph.osds, 2)
        if not set(ceph.osds_of("store")).issuperset(pair)
    }
    failed = max(blocked, key=blocked.__getitem__)
    assert 0 < blocked[failed] < len(placements)
    ceph.kill(*failed)
    ceph.wait_up(len(ceph.osds) - 2)
    report(f"{blocked[failed]} of {len(placements)} large values are in inactive placement groups")
    for _ in range(4):  # Blocked reads must not add up.
        site.check_reads()
    ceph.start(*failed)


FAULTS = {
    fault.__name__: fault
    for fault in (
        osd_crash,
        host_loses_power,
        no_monitor_quorum,
        below_min_size,
        full_pool,
        blocklist,
        key_rotation,
        rebalance,
        inactive_groups,
    )
}
