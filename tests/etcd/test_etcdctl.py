"""The commands of etcdctl 3.7, except for `downgrade` and `check perf`, on three members. The same checks run
on etcd, to show that they expect the right output."""

import asyncio
import json
import re
from contextlib import asynccontextmanager

import pytest

from cluster.local import find_base_port
from tests.etcd.peers import etcd_cluster
from tests.etcd.programs import newest
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

pytestmark = [pytest.mark.soak, pytest.mark.needs("go")]

# etcd rejects membership changes for a few seconds after a member has connected.
TRANSIENT = re.compile("unhealthy cluster|one at a time")

# Each line has a command, and a regular expression for its output. Named groups fill in later commands.
KEYS = r"""
put a/1 one                            => OK
put a/2 two                            => OK
put a/1 uno --prev-kv                  => OK a/1 one
get a/1                                => a/1 uno
get a/1 --consistency=s --print-value-only => (uno|one)?
get a/ --prefix                        => a/1 uno a/2 two
get a/ --prefix --stream               => a/1 uno a/2 two
get a/2 --from-key --keys-only         => a/2
get a/ --prefix --limit=1 --sort-by=VALUE => a/2 two
get a/ --prefix --order=DESCEND        => a/2 two a/1 uno
get a/ --prefix --count-only -w fields => .*"Count" : 2
get a/1 -w fields                      => .*"CreateRevision" : (?P<first>\d+) "ModRevision" : (?P<last>\d+).*
get a/1 --rev={first}                  => a/1 one
get a/ --prefix --min-mod-rev={last}   => a/1 uno
compaction {last} --physical           => compacted revision \d+
! get a/1 --rev={first}                => .*required revision has been compacted
! watch a/1 --rev={first}              => .*required revision has been compacted.*
lease grant 600                        => lease (?P<lease>\w+) granted with TTL\(600s\)
put leased x --lease={lease}           => OK
put leased y --ignore-lease            => OK
lease timetolive {lease} --keys        => .*TTL\(600s\), remaining\(\d+s\), attached keys\(\[leased\]\)
lease keep-alive {lease} --once        => lease \w+ keepalived with TTL\(600\)
lease list                             => found 1 leases \w+
lease revoke {lease}                   => lease \w+ revoked
get leased                             =>
lock job echo held                     => held
del a/2 --prev-kv                      => 1 a/2 two
del a/ --prefix                        => 1
"""
MAINTENANCE = r"""
endpoint health --cluster              => (\S+ is healthy: [^=]+= \S+ ?){3}
endpoint status --cluster              => (http://.*){3}
endpoint hashkv --cluster              => (http://.*){3}
alarm list                             =>
alarm disarm                           =>
defrag --cluster                       => (Finished defragmenting etcd member\S+ took \S+ ?){3}
snapshot save {directory}/saved.db     => .*Snapshot saved at .*
member list                            => (\w+, started, n\d, \S+, \S+, false ?){3}
member add n4 --learner --peer-urls={spare} => Member +(?P<added>\w+) added (as learner )?to cluster .*
member update {added} --peer-urls={other_spare} => Member +\w+ updated in cluster +\w+
! member promote {added}               => .*can only promote a learner member which is in sync with leader
member remove {added}                  => Member +\w+ removed from cluster +\w+
"""
ACCESS = r"""
role add team                          => Role team created
role grant-permission team readwrite t/ --prefix => Role team updated
role get team                          => Role team KV Read: \[t/, t0\) \(prefix t/\) KV Write: \[t/, t0\).*
role list                              => team
user add root:secret                   => User root created
user add alice:first                   => User alice created
user add service --no-password         => User service created
user grant-role alice team             => Role team is granted to user alice
user get alice                         => User: alice Roles: team
user list                              => alice root service
auth enable                            => .*Authentication Enabled
auth status --user=root:secret         => Authentication Status: true AuthRevision: \d+
put t/1 x --user=alice:first           => OK
! put other x --user=alice:first       => .*permission denied
! get t/1                              => .*user name is empty
auth disable --user=root:secret        => Authentication Disabled
role revoke-permission team t/ --prefix => Permission of range \[t/, t0\) is revoked from role team
user revoke-role alice team            => Role team is revoked from user alice
user delete alice                      => User alice deleted
role delete team                       => Role team deleted
"""


class Etcdctl:
    def __init__(self, ports, **variables):
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        self.variables = variables

    @asynccontextmanager
    async def started(self, *arguments, endpoint=None):
        process = await asyncio.create_subprocess_exec(
            *(newest("etcdctl"), f"--endpoints={endpoint or self.endpoints[0]}"),
            *("--dial-timeout=60s", "--command-timeout=60s", *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            async with asyncio.timeout(HANG_S):
                yield process
        finally:
            if process.returncode is None:
                process.terminate()
            await process.communicate()

    async def run(self, command, *, stdin="", fails=False, endpoint=None):
        """Returns the output on one line, without the client's log."""
        async with asyncio.timeout(HANG_S):
            while True:
                async with self.started(*command.split(), endpoint=endpoint) as process:
                    output = (await process.communicate(stdin.encode()))[0].decode()
                if not TRANSIENT.search(output):
                    break
                await asyncio.sleep(0.5)
        assert (process.returncode != 0) == fails, f"{command}: {output}"
        return " ".join(re.sub(r'(?m)^\{"level":.*', "", output).split())

    async def check(self, table):
        """Runs each line on the next member. A command after `!` must fail."""
        for number, row in enumerate(table.strip().splitlines()):
            command, expected = (part.strip() for part in row.split("=>"))
            command, endpoint = command.format(**self.variables), self.endpoints[number % len(self.endpoints)]
            output = await self.run(command.lstrip("!"), fails=command.startswith("!"), endpoint=endpoint)
            match = re.fullmatch(expected, output)
            assert match, f"{command}: {output}"
            self.variables |= match.groupdict()


async def read_lines(process, count):
    return [(await process.stdout.readline()).decode().strip() for _ in range(count)]


@pytest.fixture(params=["raftkv", "etcd"])
async def etcdctl(request, tmp_path):
    await asyncio.to_thread(newest, "etcdctl")
    spare = find_base_port(1)
    variables = {"spare": f"http://127.0.0.1:{spare}", "other_spare": f"http://127.0.0.1:{spare + 1}"}
    if request.param == "etcd":
        async with etcd_cluster(tmp_path, newest("etcd"), ["n1", "n2", "n3"]) as members:
            yield Etcdctl(members, directory=tmp_path, **variables)
    else:
        with LocalCluster(tmp_path, base_port=find_base_port()) as cluster:
            cluster.start_all()
            await asyncio.to_thread(cluster.wait_ready)
            yield Etcdctl(map(cluster.api_port, cluster.names), directory=tmp_path, **variables)


async def test_commands_work(etcdctl):
    await etcdctl.check(KEYS)
    await check_streams(etcdctl)
    await etcdctl.check(MAINTENANCE)
    await check_move_leader(etcdctl)
    await etcdctl.check(ACCESS)
    assert "Password updated" in await etcdctl.run("user passwd root --interactive=false", stdin="new\n")
    assert "PASS" in await etcdctl.run("check datascale --load=s")


async def check_streams(etcdctl):
    transaction = 'version("s/1") = "0"\n\nput s/1 new\nget s/1\n\nget s/1\n\n'
    assert await etcdctl.run("txn", stdin=transaction) == "SUCCESS OK s/1 new"
    assert await etcdctl.run("txn", stdin=transaction) == "FAILURE s/1 new"

    created = json.loads(await etcdctl.run("get s/1 -w json"))["kvs"][0]["mod_revision"]
    async with etcdctl.started("watch", "s/", "--prefix", "--prev-kv", f"--rev={created}") as watch:
        assert await read_lines(watch, 3) == ["PUT", "s/1", "new"]
        await etcdctl.run("put s/1 newer")
        assert await read_lines(watch, 5) == ["PUT", "s/1", "new", "s/1", "newer"]

    async with (
        etcdctl.started("elect", "office", "first") as candidate,
        etcdctl.started("elect", "office", "--listen") as observer,
    ):
        elected = await read_lines(candidate, 2)
        assert (elected[1], await read_lines(observer, 2)) == ("first", elected)

    mirror = ("make-mirror", etcdctl.endpoints[1], "--prefix=s/", "--dest-prefix=copy/")
    async with (
        etcdctl.started("watch", "copy/1", f"--rev={created}") as watch,
        etcdctl.started(*mirror),
    ):
        assert await read_lines(watch, 3) == ["PUT", "copy/1", "newer"]


async def check_move_leader(etcdctl):
    async def statuses():
        return [
            entry["Status"] for entry in json.loads(await etcdctl.run("endpoint status --cluster -w json"))
        ]

    target = next(
        member_id
        for status in await statuses()
        if (member_id := status["header"]["member_id"]) != status["leader"]
    )
    assert "Leadership transferred" in await etcdctl.run(
        f"move-leader {target:x}", endpoint=",".join(etcdctl.endpoints)
    )
    assert any(status["leader"] == status["header"]["member_id"] == target for status in await statuses())
