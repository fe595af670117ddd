"""An operator at a real cluster, for the tests that follow raftkv's advice to the letter."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import SyncClient
from raftkv.errors import READMIT
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_settled, wait_until

DATA = {f"kept/{number}": b"value %d" % number for number in range(5)}
# A busy machine must not cause an election. One that follows kill -9 does not wait for these timeouts.
STEADY = ("--election-timeout-ms-min", 3000, "--election-timeout-ms-max", 4000)


class Operator:
    """It begins by writing `DATA`, which no advice may lose."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        with self.client() as client:
            for key, value in DATA.items():
                client.put(key, value)

    def client(self, *names: str) -> SyncClient:
        urls = [self.cluster.api_url(name) for name in names or self.cluster.names]
        return SyncClient(urls, tls=self.cluster.client_tls, token=self.cluster.token, timeout_s=60)

    def run(self, *arguments: object, code: int = 0) -> str:
        """Runs a `raftkv` command, which must exit with `code`."""
        env = {"RAFTKV_ENDPOINTS": ",".join(self.cluster.api_urls()), "RAFTKV_TOKEN": self.cluster.token}
        result = CliRunner().invoke(cli, list(map(str, arguments)), env=env, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output

    def alarms(self, node: str = "n1") -> dict[str, str]:
        status = wait_until(lambda: self.cluster.status(node))
        return {alarm["name"]: alarm["detail"] for alarm in status["alarms"]}

    def sees(self, alarm: str, advice: str = "", *, node: str = "n1") -> None:
        """Waits for the alarm, whose detail must give the advice that the test is going to follow."""
        assert advice in wait_until(lambda: self.alarms(node).get(alarm), f"{alarm} is not raised")

    def sees_logged(self, node: str, advice: str) -> None:
        wait_until(
            lambda: advice in self.cluster.log_path(node).read_text(), f"{node} does not log: {advice}"
        )

    def sees_exit(self, node: str, advice: str) -> None:
        assert self.cluster.wait_stopped(node, HANG_S) in (1, 2)
        assert advice in self.cluster.last_log_lines(node, 1)[0]

    def start_fails(self, node: str, advice: str) -> None:
        self.cluster.start(node)
        self.sees_exit(node, advice)

    def restart(self, node: str = "n1") -> None:
        self.cluster.stop(node)
        self.cluster.start(node)
        self.cluster.wait_ready([node])

    def readmit(self, node: str) -> None:
        """Follows `READMIT`."""
        assert READMIT.endswith("run `raftkv member replace` with its name, and start it with --join")
        directory = self.cluster.node_dir(node)
        directory.rename(directory.with_name(f"{node}-{len(list(directory.parent.iterdir()))}"))
        self.run("member", "replace", node, "--yes")
        self.cluster.joining.add(node)
        self.cluster.start(node)

    def finds_all_well(self, *, apart_from: tuple[str, ...] = ()) -> None:
        """Waits until every node is a ready voter without alarms. Each must have all data, and take a
        write."""
        self.cluster.wait_ready()
        for name in self.cluster.names:
            wait_until(lambda name=name: self.alarms(name).keys() <= set(apart_from), "an alarm stays")
            wait_until(lambda name=name: self.cluster.status(name)["role"] in ("leader", "follower"))
            with self.client(name) as client:
                assert {item.key: item.value for item in client.list("kept/")} == DATA
                client.put(f"written/{name}", b"")
        wait_settled(self.cluster)


class EditableCluster(LocalCluster):
    """`flags` are added to a node's command line, where they override earlier ones. Logs are not in the data
    directories, so that those can be moved."""

    flags: dict[str, tuple[object, ...]]

    def command(self, name: str) -> list[str]:
        return [*super().command(name), *map(str, self.flags.get(name, ()))]

    def log_path(self, name: str) -> Path:
        return self.data_dir / f"{name}.log"


@contextmanager
def operating(
    directory: Path, *flags: object, nodes: int = 1, env: Mapping[str, str] | None = None, **options: bool
) -> Iterator[Operator]:
    port = find_base_port(nodes)
    with EditableCluster(directory / "nodes", nodes=nodes, base_port=port, env=env, **options) as cluster:
        cluster.flags = dict.fromkeys(cluster.names, flags)
        cluster.start_all()
        wait_settled(cluster)
        yield Operator(cluster)
