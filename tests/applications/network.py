"""Runs the examples behind one endpoint, and breaks a node in ways that close no connection. Needs root."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from cluster.certificate_authority import LOCAL_HOSTS, make_all
from cluster.local.nodes import get
from tests.applications.catalog import APPLICATIONS, EMBEDDED_MEMBERS, Application
from tests.applications.deployment import Deployment
from tests.applications.routes import ADDRESSES, HOST, PORT, PROXY, ROUTES
from tests.campaigns.network import Network, both_ways
from tests.deployed.cluster import deployed
from tests.support.waiting import HANG_S, wait_settled, wait_until

NODES = ("n1", "n2", "n3")
Fault = Callable[["Site", str], AbstractContextManager[None]]


@dataclass(frozen=True)
class Site:
    route: str
    network: Network
    deployment: Deployment

    def apply(self, fault: Fault, node: str) -> dict[Application, float]:
        """Returns how long each example took to recover once it had a healthy route. The fault lasts until
        all have recovered."""
        deployment = self.deployment
        cluster, others = deployment.cluster, set(NODES) - {node}
        # The observer must not spend the examples' time on a failover of its own.
        with (
            cluster.client(endpoints=map(cluster.api_url, others)) as admin,
            mock.patch.object(deployment, "admin", admin),
            fault(self, node),
        ):
            cluster.wait_ready(others, HANG_S)
            self.wait_for_route()
            took_s = deployment.wait_working()
        wait_settled(deployment.cluster)
        self.wait_for_route()
        deployment.wait_working()
        return took_s

    def wait_for_route(self) -> None:
        """Waits until the proxy sends new connections only to nodes that are ready."""

        def is_ready() -> bool:
            return get(f"https://{PROXY}/readyz", 3, tls=self.deployment.cluster.client_tls).status == 200

        if self.route != ADDRESSES:
            wait_until(lambda: all(is_ready() for _ in range(4 * len(NODES))), "a healthy route")


@contextmanager
def paused_node(site: Site, node: str) -> Iterator[None]:
    site.deployment.cluster.pause(node)
    try:
        yield
    finally:
        site.deployment.cluster.resume(node)


@contextmanager
def partitioned_node(site: Site, node: str) -> Iterator[None]:
    """Clients and proxies can reach the node, but its peers can't."""
    site.network.cut(both_ways([node], set(NODES) - {node}))
    try:
        yield
    finally:
        site.network.heal()


NETWORK_FAULTS = (paused_node, partitioned_node)


def applications_behind(route: str) -> list[Application]:
    """An embedded member has no endpoint, and the manual requires a load balancer for its shell examples."""
    clients = [each for each in APPLICATIONS if each.name not in EMBEDDED_MEMBERS]
    return [each for each in clients if route != ADDRESSES or not each.command.startswith("sh ")]


@contextmanager
def examples_behind(route: str, directory: Path) -> Iterator[Site]:
    with Network(NODES) as network, network.entered():
        addresses, hosts = network.addresses, directory / "hosts"
        targets = addresses.values() if route == ADDRESSES else ["127.0.0.1"]
        hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{target} {HOST}\n" for target in targets))
        with_hosts = [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            'mount --bind "$0" /etc/hosts; exec "$@"',
            str(hosts),
        ]
        make_all(directory / "cluster/tls", [(name, (*LOCAL_HOSTS, HOST, addresses[name])) for name in NODES])
        prefixes = {name: network.command_prefix(name) for name in NODES}
        settings = {"extra_api": f"0.0.0.0:{PORT}"}
        with (
            deployed(directory / "cluster", settings, hosts=addresses, command_prefix=prefixes) as cluster,
            cluster.client() as admin,
            ROUTES[route](cluster),
        ):
            deployment = Deployment(
                directory, cluster, admin, applications_behind(route), f"https://{HOST}:{PORT}", with_hosts
            )
            site = Site(route, network, deployment)
            site.wait_for_route()
            with deployment.running():
                yield site
