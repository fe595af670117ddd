"""Asks the members of a cluster that is said to be lost whether it still serves.

The machine of a recovery often has no token and no context, so this uses only the probes, which are open. It
sends no token, and accepts any certificate: an impostor would have to know the cluster's id, and could only
make the recovery more careful. A missing CA, however, would make a healthy cluster look lost.

A firewall between two sites may pass only the Raft port, and that port is all that it takes to stop a member.
So a member whose API fails counts as lost only if its Raft port is silent too.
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

from cluster.backups.later_writes import Position
from raftkv.client import Client, ClientError
from raftkv.client.transport.requests import requests_of
from raftkv.model import Member
from raftkv.net.addresses import Address, parse_address, port_of
from raftkv.node.copies import Original
from raftkv.node.salvage import LogEnd
from raftkv.peers import handshake
from raftkv.raft.core.quorum import majority

ASK_SECONDS = 6.0  # This outlasts a slow name server, and the election after the operator stopped a leader.
RETRY_SECONDS = 0.5


@dataclass(slots=True)
class Answers:
    serving: list[str] = field(default_factory=list)  # These members still have a leader.
    unclear: dict[str, str] = field(default_factory=dict)  # why each of these, which run, did not say
    leaderless: list[str] = field(default_factory=list)  # These run, and have none.
    failures: dict[str, str] = field(default_factory=dict)  # how the others are gone
    successors: list[str] = field(default_factory=list)  # These now run a cluster created from the old one.
    positions: dict[str, Position] = field(default_factory=dict)

    def may_hide_leader(self, voters: Collection[str]) -> bool:
        """Whether those that did not say could have a leader. A minority that survives has none."""
        running = {*self.unclear, *self.leaderless}.intersection(voters)
        return bool(self.unclear) and len(running) >= majority(len(voters))


async def ask_old_members(old: Original, tls: ssl.SSLContext | None = None) -> Answers:
    """`tls` supplies a client certificate, and no longer verifies servers afterwards."""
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
            # A proxy whose node is gone responds too, but with a status of its own.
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
            answers.positions[name] = Position(int(revision), _log_end(alive.body))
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
    """A read proves it at once. A node that is too slow for one is believed if it names a leader at the end,
    when it would have missed a dead one. Raises ClientError."""
    deadline = time.monotonic() + ASK_SECONDS
    while time.monotonic() < deadline:
        with suppress(ClientError):
            await client.check_ready(url, timeout_s=ASK_SECONDS)
            return True
        await asyncio.sleep(RETRY_SECONDS)
    return "raftkv-leader" in (await requests_of(client).read("/livez", only=url)).headers


async def _greets(address: Address) -> bool:
    """A connection alone proves nothing, because a forwarded port accepts one even if its node is gone."""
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
    """A node that wants a client certificate sends an alert, or hangs up only after the handshake."""
    try:
        async with asyncio.timeout(ASK_SECONDS):
            _, writer = await asyncio.open_connection(*address, ssl=tls)
    except OSError as error:
        return isinstance(error, ssl.SSLError) and "ALERT" in str(error)
    writer.transport.abort()
    return True
