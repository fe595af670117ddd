"""Checks whether a cluster has really lost its quorum, before `raftkv cluster recover` replaces it.

The machine that runs a recovery often has no credentials, so this uses only the health endpoints, which need
no token. It accepts any certificate, because a missing CA would make a healthy cluster look lost. That is
safe: an impostor would have to know the cluster's id, and could only make the recovery more cautious.

An old member stops once it reaches the recovered cluster on the Raft port. If a firewall between two sites
passes only that port, a recovery could therefore stop healthy members whose API it can't reach. So a member
counts as lost only if neither its API nor its Raft port responds.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Collection
from contextlib import closing, suppress
from dataclasses import dataclass, field
from urllib.parse import urlsplit

import msgspec

from raftkv.client import Client, ClientError
from raftkv.client.transport.requests import requests_of
from raftkv.model import Member
from raftkv.net.addresses import Address, parse_address, port_of
from raftkv.node.copies import Original
from raftkv.node.peers import handshake
from raftkv.node.salvage import LogEnd
from raftkv.raft.core.quorum import majority
from raftkv.restore.later_writes import Position

ASK_SECONDS = 6.0  # This outlasts a slow name server, and the election after the operator stopped a leader.
RETRY_SECONDS = 0.5


@dataclass(slots=True)
class Answers:
    serving: list[str] = field(default_factory=list)  # These members still have a leader.
    # The error of each member that is running, but could not be asked whether it has a leader.
    unclear: dict[str, str] = field(default_factory=dict)
    leaderless: list[str] = field(default_factory=list)  # These members are running, but have no leader.
    failures: dict[str, str] = field(default_factory=dict)  # The error of each member that counts as lost.
    # These members belong to a cluster that was restored or recovered from the old one.
    successors: list[str] = field(default_factory=list)
    # Each member's revision and last log entry, if it reported them.
    positions: dict[str, Position] = field(default_factory=dict)

    def may_hide_leader(self, voters: Collection[str]) -> bool:
        """Whether the `unclear` members could have a leader, which requires a majority of running voters."""
        running = {*self.unclear, *self.leaderless}.intersection(voters)
        return bool(self.unclear) and len(running) >= majority(len(voters))


async def ask_old_members(old: Original, tls: ssl.SSLContext | None = None) -> Answers:
    """Queries all members of `old`. `tls` supplies a client certificate. This function turns off its
    verification of servers, and leaves it off."""
    # A placeholder has not started, so it has no client URL to query.
    members, answers = [member for member in old.members if not member.is_placeholder], Answers()
    tls = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    await asyncio.gather(*(_ask(member, old.cluster, tls, answers) for member in members))
    return answers


async def _ask(member: Member, cluster: str, tls: ssl.SSLContext, answers: Answers) -> None:
    name, url = member.name, member.client_url
    api_tls = tls if url.startswith("https:") else None
    async with Client([url], timeout_s=ASK_SECONDS, patient=False, tls=api_tls) as client:
        requests = requests_of(client)
        await requests.connections.look_up(url, ASK_SECONDS)
        try:
            alive = await requests.read("/livez", {"verbose": "true"}, only=url)
        except ClientError as error:
            raft = parse_address(member.peer)
            signs_of_life = [_greets(raft), _speaks_tls(raft, tls)]
            # An HTTP error may come from a proxy whose node is gone, so TLS on the API port counts as a sign
            # of life only if there was no HTTP response.
            if api_tls is not None and not error.problem.status:
                signs_of_life.append(_speaks_tls((urlsplit(url).hostname or "", port_of(url)), tls))
            runs = any(await asyncio.gather(*signs_of_life))
            (answers.unclear if runs else answers.failures)[name] = str(error)
            return
        if cluster in alive.headers.get("raftkv-predecessors", "").split():
            answers.successors.append(name)
            return
        if cluster.encode() not in alive.body:
            answers.failures[name] = f"the server at {url} is not a member of this cluster"
            return
        if (revision := alive.headers.get("raftkv-revision", "")).isdecimal():
            if (log_end := _log_end(alive.body)) is None:
                answers.unclear[name] = "it does not report where its log ends"
                return
            answers.positions[name] = Position(int(revision), log_end)
        try:
            if await _has_leader(client, url):
                answers.serving.append(name)
            else:
                answers.leaderless.append(name)
        except ClientError as error:
            answers.unclear[name] = str(error)


def _log_end(body: bytes) -> LogEnd | None:
    with suppress(msgspec.DecodeError):
        match msgspec.json.decode(body):
            case {"log_end": {"term": int(term), "index": int(index)}}:
                return LogEnd(term, index)
    return None


async def _has_leader(client: Client, url: str) -> bool:
    """Whether the node has a leader. A successful linearizable read proves that.

    If none succeeds within ASK_SECONDS, the node may just be slow, so it is asked who leads. By then its
    election timeout has passed, so it would no longer name a dead leader. Raises ClientError.
    """
    deadline = time.monotonic() + ASK_SECONDS
    while time.monotonic() < deadline:
        with suppress(ClientError):
            await client.check_ready(url, timeout_s=ASK_SECONDS)
            return True
        await asyncio.sleep(RETRY_SECONDS)
    return "raftkv-leader" in (await requests_of(client).read("/livez", only=url)).headers


async def _greets(address: Address) -> bool:
    """Whether a node responds to the first message of the Raft port's handshake. A connection alone proves
    nothing, because a forwarded port accepts one even if its node is gone."""
    greeting, expected = handshake.probe()
    try:
        async with asyncio.timeout(ASK_SECONDS):
            reader, writer = await asyncio.open_connection(*address)
            with closing(writer):
                writer.write(greeting)
                return await reader.readexactly(len(expected)) == expected
    except (OSError, EOFError):
        return False


async def _speaks_tls(address: Address, tls: ssl.SSLContext) -> bool:
    """Whether a TLS server is running at the address. That includes a node that rejects our client
    certificate: it sends a TLS alert, or disconnects only after the handshake."""
    try:
        async with asyncio.timeout(ASK_SECONDS):
            _, writer = await asyncio.open_connection(*address, ssl=tls)
    except OSError as error:
        return isinstance(error, ssl.SSLError) and "ALERT" in str(error)
    writer.transport.abort()
    return True
