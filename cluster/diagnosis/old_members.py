"""Asks the members of a cluster that is said to be lost whether it still serves.

The machine of a recovery often has no token and no context, so this uses only the probes, which are open. It
sends no token, and accepts any certificate: an impostor would have to know the cluster's id, and could only
make the recovery more careful. A missing CA, however, would make a healthy cluster look lost.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from dataclasses import dataclass, field

from raftkv.client import Client, ClientError, tls_context
from raftkv.client.transport.requests import requests_of
from raftkv.model import Member
from raftkv.node.copies import Original

ASK_SECONDS = 6.0  # This outlasts a slow name server, and the election after the operator stopped a leader.
RETRY_SECONDS = 0.5


@dataclass(slots=True)
class Answers:
    serving: list[str] = field(default_factory=list)  # A majority has confirmed a read for these members.
    failures: dict[str, str] = field(default_factory=dict)  # why each of the others proves nothing


async def ask_old_members(old: Original, tls: ssl.SSLContext | None = None) -> Answers:
    """`tls` supplies a client certificate, and no longer verifies servers afterwards."""
    members, answers = [member for member in old.members if not member.is_placeholder], Answers()
    if any(member.client_url.startswith("https:") for member in members):
        tls = tls or tls_context()
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    failures = await asyncio.gather(*(_why_not_serving(member, old.cluster, tls) for member in members))
    for member, failure in zip(members, failures, strict=True):
        if failure:
            answers.failures[member.name] = failure
        else:
            answers.serving.append(member.name)
    return answers


async def _why_not_serving(member: Member, cluster: str, tls: ssl.SSLContext | None) -> str:
    url = member.client_url
    tls = tls if url.startswith("https:") else None
    async with Client([url], timeout_s=ASK_SECONDS, patient=False, tls=tls) as client:
        requests = requests_of(client)
        await requests.connections.look_up(url, ASK_SECONDS)
        try:
            alive = await requests.read("/livez", {"verbose": "true"}, only=url)
        except ClientError as error:
            return str(error)
        if cluster.encode() not in alive.body:
            return f"what responds at {url} is not of this cluster"
        deadline = time.monotonic() + ASK_SECONDS
        while True:
            try:
                await client.check_ready(url, timeout_s=ASK_SECONDS)
            except ClientError as error:
                if time.monotonic() >= deadline:
                    return f"it runs, but is not ready: {error}"
            else:
                return ""
            await asyncio.sleep(RETRY_SECONDS)
