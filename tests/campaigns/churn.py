"""Adds, removes, replaces and restarts members under load, and checks the client history.

The cluster starts with three of five nodes. The seed picks one membership change at a time and, concurrently,
one partition at a time. A change that a partition delays is retried. The campaign checks that it completes
soon after the partition heals, that the history is valid, and that writes never stall for long outside
partitions.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from raftkv.client import ClientError, SyncClient
from tests.campaigns.nemesis import (
    CALM_SECONDS,
    READY_SECONDS_MAX,
    STOP_SECONDS_MAX,
    Campaign,
    Fault,
    Kind,
    Report,
    campaign,
)
from tests.campaigns.network import Network
from tests.support.local_cluster import LocalCluster

FOUNDERS, SPARES = 3, 2
VOTERS_MIN = 3  # a smaller cluster survives neither a partition nor a replacement
CHANGES = {"add": 3, "promote": 3, "remove": 3, "replace": 2, "transfer": 3, "rolling": 1}
PARTITIONS: tuple[Kind, ...] = ("isolate", "deaf", "mute", "split", "link")
BETWEEN_CHANGES_SECONDS = (0.5, 3.0)
BETWEEN_PARTITIONS_SECONDS = (5.0, 15.0)
PARTITION_SECONDS = (1.0, 6.0)
KINDS_MIN = 4  # kinds of change that a run must cover, however slow the machine is
DONE_SECONDS_MAX = 60.0  # for a change, partitions included
REMOVED_SECONDS_MAX = 30.0  # for a removed node to detect its removal and exit
REQUEST_SECONDS = 5.0
WRITE_GAP_SECONDS_MAX = 5.0  # outside partitions


class Churn(Campaign):
    """A membership campaign. Use it once, within one event loop."""

    def __init__(
        self,
        cluster: LocalCluster,
        links: Network | None,
        *,
        seed: int,
        echo: Callable[[str], None] = print,
    ) -> None:
        super().__init__(cluster, links, seed=seed, echo=echo)
        self._change_rng = Random(f"changes {seed}")
        self._partition_rng = Random(f"partitions {seed}")
        self._learners: set[str] = set()
        self._client = SyncClient(cluster.api_urls(), timeout_s=REQUEST_SECONDS)
        self.report.gap_condition = "outside partitions"

    async def run(self, duration_s: float) -> Report:
        await asyncio.to_thread(self._cluster.wait_ready, None, READY_SECONDS_MAX)
        try:
            async with self._under_load():
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._changes(duration_s))
                    if self._links is not None:
                        group.create_task(self._partitions(duration_s))
                await self._heal_all()
                await asyncio.sleep(CALM_SECONDS)
            report = await self._verdict()
        finally:
            self._client.close()
        seconds, since = report.write_gap_with_majority
        if seconds > WRITE_GAP_SECONDS_MAX:
            self._violate(
                "progress", f"no write for {seconds:.2f} s outside partitions, from {since:.2f} s on"
            )
        return report

    def _is_available(self, working: Collection[str]) -> bool:
        """The limit on write gaps applies during membership changes too. Only partitions are exempt."""
        return not self._cuts

    # --- partitions ---------------------------------------------------------------------------------

    async def _partitions(self, duration_s: float) -> None:
        rng = self._partition_rng
        while True:
            pause_s, lasting_s = rng.uniform(*BETWEEN_PARTITIONS_SECONDS), rng.uniform(*PARTITION_SECONDS)
            if time.monotonic() - self._began + pause_s + lasting_s > duration_s:
                return
            await asyncio.sleep(pause_s)
            fault = Fault(rng.choice(PARTITIONS), 0.0, lasting_s, "any", rng.random())
            hit = rng.choice(self._members)
            await self._cut_and_heal(hit, fault)

    # --- changes ------------------------------------------------------------------------------------

    async def _changes(self, duration_s: float) -> None:
        while (
            time.monotonic() - self._began < duration_s
            or len(CHANGES.keys() & self.report.faults) < KINDS_MIN
        ):
            await asyncio.sleep(self._change_rng.uniform(*BETWEEN_CHANGES_SECONDS))
            possible = [kind for kind in CHANGES if self._candidates(kind)]
            (kind,) = self._change_rng.choices(possible, [CHANGES[candidate] for candidate in possible])
            name = self._change_rng.choice(self._candidates(kind))
            self._leader = await asyncio.to_thread(self._cluster.leader)
            self._count(kind, name)
            await getattr(self, f"_{kind}")(name)

    def _candidates(self, kind: str) -> list[str]:
        """Returns the nodes that this kind of change can apply to."""
        voters = [name for name in self._members if name not in self._learners]
        match kind:
            case "add":
                return [name for name in self._cluster.names if name not in self._members]
            case "promote":
                return sorted(self._learners)
            case "remove":
                return [*(voters if len(voters) > VOTERS_MIN else []), *sorted(self._learners)]
            case "transfer":
                return voters
        return list(self._members)

    async def _add(self, name: str) -> None:
        promote = self._change_rng.random() < 0.5
        self._start_empty(name)
        await self._until_done(
            f"add {name}", partial(self._request_add, name, promote), lambda: self._role(name)
        )
        self._learners.add(name)
        self._members.append(name)
        if promote:
            await self._until_voter(name)

    async def _promote(self, name: str) -> None:
        request = partial(self._client.promote_member, name)
        await self._until_done(f"promote {name}", request, lambda: self._role(name) not in ("", "learner"))
        self._learners.discard(name)

    async def _remove(self, name: str) -> None:
        self._set(name, "leaving")
        await self._request_removal(name)
        self._members.remove(name)
        self._learners.discard(name)
        await self._wait_for_exit(name)
        del self._state[name]

    async def _replace(self, name: str) -> None:
        self._set(name, "down")
        self._cluster.kill(name)
        await self._request_removal(name)
        self._learners.add(name)
        add = partial(self._request_add, name, True)
        await self._until_done(f"add {name}", add, lambda: self._role(name))
        self._start_empty(name)
        await self._until_voter(name)

    async def _transfer(self, name: str) -> None:
        """Transfers leadership. This may be rejected if the target is down or too far behind."""
        try:
            await asyncio.to_thread(self._client.transfer_leadership, name)
        except ClientError as error:
            self._log(f"transfer to {name}: {error}")

    async def _rolling(self, _: str) -> None:
        for name in list(self._members):
            await self._stop_and_restart(name, Fault("stop", 0.0, 0.0, "any", 0.0))
            try:
                await asyncio.to_thread(self._cluster.wait_ready, [name], READY_SECONDS_MAX)
            except Exception as error:  # noqa: BLE001  # any exception is a violation
                self._violate("ready", str(error))

    # --- helpers ------------------------------------------------------------------------------------

    def _start_empty(self, name: str) -> None:
        shutil.rmtree(self._cluster.node_dir(name), ignore_errors=True)
        self._cluster.joining.add(name)
        self._cluster.start(name)
        self._set(name, "running")
        self._log(f"start {name}, empty")

    async def _request_removal(self, name: str) -> None:
        request = partial(self._client.remove_member, name)
        await self._until_done(f"remove {name}", request, lambda: not self._role(name))

    async def _until_voter(self, name: str) -> None:
        await self._until_done(f"promotion of {name}", None, lambda: self._role(name) not in ("", "learner"))
        self._learners.discard(name)
        self._log(f"{name} is a voter")

    def _request_add(self, name: str, promote: bool) -> Any:
        return self._client.add_member(
            name,
            peer=self._cluster.raft_address(name),
            client_url=self._cluster.api_url(name),
            auto_promote=promote,
        )

    def _role(self, name: str) -> str:
        """Returns the role according to the leader, or "" for a non-member. Raises ClientError, or
        LookupError if there is no leader."""
        leader = self._cluster.leader()
        if leader is None:
            raise LookupError("no leader")
        document = self._client.cluster(self._cluster.api_url(leader), timeout_s=REQUEST_SECONDS)
        if document["leader"] != leader:
            raise LookupError("the leader has changed")
        return next((str(member["role"]) for member in document["members"] if member["name"] == name), "")

    async def _until_done(
        self, what: str, request: Callable[[], Any] | None, done: Callable[[], object]
    ) -> None:
        """Retries after a rejection or an unknown outcome until the leader confirms the change."""
        deadline = time.monotonic() + DONE_SECONDS_MAX
        last_error = ""
        while True:
            try:
                if await asyncio.to_thread(done):
                    return
                if request is not None:
                    await asyncio.to_thread(request)
                    continue
            except (ClientError, LookupError) as error:
                if str(error)[:40] != last_error[:40]:
                    self._log(f"{what}: {error}")
                last_error = str(error)
            if time.monotonic() > deadline:
                self._violate("membership", f"{what} is not done after {DONE_SECONDS_MAX} s: {last_error}")
                raise TimeoutError(what)
            await asyncio.sleep(0.1)

    async def _wait_for_exit(self, name: str) -> None:
        """A removed node exits when it learns of its removal. One that never joined keeps waiting."""
        deadline = time.monotonic() + REMOVED_SECONDS_MAX
        while self._cluster.alive(name):
            status = await asyncio.to_thread(self._cluster.status, name)
            if status is not None and not status["cluster_id"]:
                await asyncio.to_thread(self._cluster.stop, name, STOP_SECONDS_MAX)
                return
            if time.monotonic() > deadline:
                saved_log = self._cluster.data_dir / f"{name}-{time.monotonic() - self._began:.0f}.log"
                # The directory is wiped when the node is added again.
                shutil.copy(self._cluster.log_path(name), saved_log)
                self._violate(
                    "removed",
                    f"{name} still runs {REMOVED_SECONDS_MAX} s after its removal; log in {saved_log}",
                )
                await asyncio.to_thread(self._cluster.stop, name, STOP_SECONDS_MAX)
                return
            await asyncio.sleep(0.1)


def run(data_dir: Path, *, seed: int, minutes: float, echo: Callable[[str], None] = print) -> Report:
    with campaign(data_dir, nodes=FOUNDERS, spares=SPARES, seed=seed, kind=Churn, echo=echo) as running:
        return asyncio.run(running.run(60 * minutes))
