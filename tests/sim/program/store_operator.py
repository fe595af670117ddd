"""The operator of `store_world.py`, who follows the manual and the alarms.

Each episode is a method. After it, all alarms must end, every value must be readable through the API and be
in both stores, and the moments that the stores have offered must be restorable.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import io
import json
import re
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import redirect_stderr, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest import mock

from cluster.commands.backups import revert
from cluster.commands.backups.backup import backup
from cluster.commands.keys import reverting, selection, writing
from raftkv.backup.layout.damage import Extent
from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.client import ClientError
from raftkv.errors import RaftkvError, ValueLost
from raftkv.kv import record
from tests.model.history import Violation
from tests.sim.program.places import TIMEOUT_S, Place
from tests.sim.program.recoverability import Promise
from tests.sim.program.store_clients import KEYS, LARGE_KEYS, SMALL_KEYS, Since, User, value_of

if TYPE_CHECKING:
    from tests.sim.program.store_world import Flags, StoreNode

# episode -> relative weight
EPISODES = {
    "move": 4,
    "move_and_forget_a_node": 2,
    "move_and_come_back": 1,
    "lose_a_store_during_a_move": 2,
    "forget_the_mirror": 1,
    "lose_the_store": 4,
    "lose_the_mirror": 1,
    "lose_the_store_while_the_mirror_is_down": 2,
    "bad_sectors": 2,
    "fill_the_store": 1,
    "fill_the_mirror": 1,
    "old_disks": 1.5,
    "rekey": 1,
    "revert": 2,
    "recover": 2,
    "values_off_and_on": 1,
}
BACKUP_EPISODES = (
    "back_up_after_a_loss",
    "damage_one_object",
    "roll_a_store_back",
    "shorten_one_window",
    "expire",
    "move_to_a_twin",
    "fail_over_to_a_twin",
)
DAMAGE_EPISODES = ("lose_a_value", "block_an_object", "shorten_listings", "thin_a_link")
# The cluster does not continue after old disks, and the other episodes tell places apart by their URLs.
LAST_EPISODES = ("old_disks", "move_to_a_twin", "fail_over_to_a_twin")
PATIENCE_S = 40.0
_CHUNK = re.compile(r"\.\d{5}\.\d+$")
_UNPIN = re.compile(r"has lost values\. .*? raftkv backup unpin (\S+) --from ([^\s;]+)")
_COMMAND = re.compile(r"raftkv backup ((?:create-store|accept-loss) --from \S+ --\S+ [0-9a-f]{32})")


class StoreOperator(User):
    _notes_offers = True  # A store can't help offering what it has lost, until a scrub has noticed.

    async def work(self) -> None:
        world = self.cluster
        await self.settle()
        for key in KEYS:
            await self.write(key)
        async with asyncio.TaskGroup() as tasks:
            noting = tasks.create_task(self._note_offers())
            for episode in world.story.episodes:
                await self._pin_or_unpin()
                await self.pause(1.5)
                world.log("episode", episode)
                world.counts[episode.replace("_", " ")] += 1
                await getattr(self, episode)()
                if not world.is_rolled_back:
                    await self.settle()
                world.oracle.check(self.rng)
            noting.cancel()
        world.stopping = True

    async def _note_offers(self) -> None:
        while True:
            await asyncio.sleep(0.7)
            world = self.cluster
            for place in (world.flags.store, world.flags.mirror) if self._notes_offers else ():
                world.oracle.note_offers(place, self.rng)

    async def until(self, condition: Callable[[], Awaitable[Any] | Any], what: str) -> Any:
        deadline = self.cluster.scheduler.now + PATIENCE_S
        while True:
            result = condition()
            if result := await result if inspect.isawaitable(result) else result:
                return result
            if self.cluster.scheduler.now > deadline:
                raise Violation("no progress", f"waiting for {what}; the alarms are {await self.alarms()}")
            await asyncio.sleep(0.2)

    async def alarms(self) -> dict[str, str]:
        """Joins the details of all nodes."""
        found = {}
        for node in self.cluster.nodes.values():
            response = await self.send("GET", "/v1/status", node=node)
            if response is None or response.status != 200:
                found[f"{node.name} is down"] = ""
            else:
                for alarm in json.loads(response.body)["alarms"]:
                    found[alarm["name"]] = f"{found.get(alarm['name'], '')} {alarm['detail']}"
        return found

    async def alarm(self, name: str) -> str:
        async def raised() -> str | None:
            return (await self.alarms()).get(name)

        return await self.until(raised, f"the alarm {name}")

    def command(self, line: str) -> str:
        """Runs `raftkv backup`, and returns its output. A command that fails prints why."""
        return self.cluster.command(backup, line).output

    async def _follow_advice(self) -> dict[str, str]:
        """Runs the commands that the alarms show, and returns the alarms."""
        alarms = await self.alarms()
        self._run_commands_in(" ".join(alarms.values()))
        for snapshot, url in dict.fromkeys(_UNPIN.findall(alarms.get("backup_damaged", ""))):
            self._unpin_if_given_up(snapshot, url)
        return alarms

    def _unpin_if_given_up(self, snapshot: str, url: str) -> None:
        """Follows that advice only for a snapshot with a value whose loss was accepted. For any other, the
        alarm stays, and fails the run."""
        world, oracle = self.cluster, self.cluster.oracle
        place = world.flags.store if url == world.flags.store.url else world.flags.mirror or world.flags.store
        with suppress(RaftkvError):  # The store may just be out of reach.
            history = BackupHistory(oracle.store_at(place), world.cluster)
            machine = history.state(Target(snapshot=snapshot)).machine
            if any(map(oracle.is_given_up, machine.items.read(b"", None, machine.keys)[1])):
                oracle.promises = [each for each in oracle.promises if each.pinned != snapshot]
                self.command(f"unpin {snapshot} --from {place.address} --cluster {world.cluster}")

    def _run_commands_in(self, text: str) -> None:
        text = text.replace(" --backup-key-file FILE", "")  # The operator has the keys in a variable.
        for line in dict.fromkeys(_COMMAND.findall(text)):
            for place in self.cluster.places.values():  # An operator adds the options of the newer Ceph.
                line = line.replace(f"{place.url} ", f"{place.address} ")
            self.command(f"{line} --yes" if line.startswith("accept-loss") else line)

    async def settle(self) -> None:
        """Follows the alarms' advice until none is left, and checks that every value is in both stores."""
        world, machine = self.cluster, self.cluster.committed_log.machine

        async def is_quiet() -> bool:
            alarms = await self._follow_advice()
            for key in LARGE_KEYS:
                if world.oracle.is_given_up(machine.lookup(key.encode())):
                    await self.delete(key)
                    return False
            return not alarms and machine.objects.mode == "on" and world.leader is not None

        await self.until(is_quiet, "the alarms to end")
        for key in KEYS:
            await self.until(lambda key=key: self.read(key), f"{key} to be readable")
        live = [stored.number for stored in machine.objects.scan() if stored.live]

        async def has_every_value(place: Place) -> bool:
            await self._follow_advice()  # A loss at the end of the episode may raise its alarms only now.
            return self._has(place, live)

        for place in (world.flags.store, world.flags.mirror):
            await self.until(partial(has_every_value, place), f"{place.url} to have every value")
        await self.until(is_quiet, "the alarms to end")

    def _has(self, place: Place, numbers: list[int]) -> bool:
        """Whether the store has those of the objects that keys still refer to."""
        world = self.cluster
        objects, table = world.oracle.objects_at(place), world.committed_log.machine.objects
        try:
            for stored in filter(None, map(table.get, numbers)):
                if stored.live:
                    objects.read(stored.number, 0, stored.size)
                    if place.unreadable.intersection(objects.part_names(stored.number, stored.size)):
                        return False
        except ValueLost:
            return False
        return place.exists

    async def restart(self, flags: Flags, *, but: StoreNode | None = None) -> None:
        """Restarts the nodes one by one, in any order."""
        world = self.cluster
        world.allowed_stores.add(flags.store.url)
        for node in self.rng.sample(list(world.nodes.values()), len(world.nodes)):
            if node is not but and node.flags != flags:
                await self._restart_node(node, flags)

    async def _restart_node(self, node: StoreNode, flags: Flags) -> None:
        await self.until(lambda: node.formed, f"{node.name} to run")
        node.flags, before = flags, node.process
        self.cluster.scheduler.after(0, None, node.stop)
        await self.until(lambda: node.process is not before and node.knows_leader, "a restart")

    async def _pin_or_unpin(self) -> None:
        world = self.cluster
        place = self.rng.choice((world.flags.store, world.flags.mirror))
        if self.rng.random() < 0.6:
            for upload in world.oracle.store_at(place).catalogue(world.cluster).intact[-1:]:
                if world.oracle.needs_destroyed_value(place, upload.index):
                    return  # A pin can't bring it back. After any other loss, the pin must fail the run.
                self.command(
                    f"pin {upload.snapshot} --reason {len(world.oracle.promises)} --from {place.url} "
                    f"--cluster {world.cluster}"
                )
                world.oracle.promises.append(Promise(place, upload.index, upload.snapshot))
        elif pinned := next((each.pinned for each in world.oracle.promises if each.pinned), ""):
            world.oracle.promises = [each for each in world.oracle.promises if each.pinned != pinned]
            self.command(f"unpin {pinned} --from {place.url} --cluster {world.cluster}")

    async def _switch(
        self, store: Place, mirror: Place, *, but: StoreNode | None = None, keeps_old: bool = False
    ) -> None:
        """The documented move. The old store is deleted as soon as `backup status` allows it."""
        world, before = self.cluster, self.cluster.flags
        flags = replace(before, store=store, mirror=mirror)
        await self.restart(flags, but=but)

        async def is_finished() -> bool:
            if but is not None and world.leader is but:  # Only a leader with the new flags moves the cluster.
                await self.send("POST", "/v1/cluster/leader")
            self._run_commands_in((await self.alarms()).get("store_mismatch", ""))
            finished = f"The move from {before.store.url} is finished"
            if world.committed.store.url != store.url:
                return False
            _, _, status = self.command(f"status --from {store.address}").partition(
                f"cluster {world.cluster}"
            )
            return finished in status.partition("\ncluster ")[0]

        await self.until(is_finished, "the move")
        try:
            world.oracle.read_values(world.committed_log.machine, store)
        except ValueLost as error:
            raise Violation("recoverability", f"the move is finished, but {error}") from None
        world.flags, world.allowed_stores = flags, {store.url}
        world.oracle.moved(before.store, store)
        for place in (before.store, before.mirror):
            if place not in (store, mirror):
                world.oracle.place_is_gone(place)
                if not keeps_old and (but is None or self.rng.random() < 0.5):
                    place.destroy()

    async def move(self, *, but: StoreNode | None = None) -> None:
        world, flags = self.cluster, self.cluster.flags
        ways = [(flags.mirror, None), (flags.mirror, flags.store), (None, flags.mirror), (None, flags.store)]
        store, mirror = self.rng.choice(ways)
        await self._switch(store or world.new_place(), mirror or world.new_place(), but=but)

    async def move_and_come_back(self) -> None:
        world, flags = self.cluster, self.cluster.flags
        await self._switch(world.new_place(), flags.mirror, keeps_old=True)
        await self.settle()
        await self.pause(2.0)
        await self._switch(flags.store, flags.mirror)

    async def lose_a_store_during_a_move(self) -> None:
        """The old or the new store is destroyed before, during or just after the switch."""
        world, before = self.cluster, self.cluster.flags
        flags = replace(before, store=world.new_place())

        async def lose() -> None:
            await self.until(lambda: flags.store.exists, "the move to begin")
            await self.pause(self.rng.choice((0.03, 0.5)))
            lost = self.rng.choice((before.store, flags.store))
            world.oracle.store_is_lost(lost, flags.mirror)
            lost.destroy()

        async def has_moved() -> bool:
            await self._follow_advice()
            return world.committed.store.url == flags.store.url

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(lose())
            await self.restart(flags)
        await self.until(has_moved, "the move")
        world.flags, world.allowed_stores = flags, {flags.store.url}
        world.oracle.place_is_gone(before.store)

    async def _make_leader(self, node: StoreNode) -> None:
        """An unfit node may be refused, or hand over again."""
        for _ in range(10):
            await self.send("POST", "/v1/cluster/leader", b'{"to": "%b"}' % node.name.encode())
            if self.cluster.leader is node:
                return
            await asyncio.sleep(0.2)

    async def forget_the_mirror(self) -> None:
        """One node is restarted without `--mirror`, and leads. Then the store is lost."""
        world = self.cluster
        if len(world.nodes) == 1:
            return
        node = self.rng.choice(list(world.nodes.values()))
        await self._restart_node(node, replace(world.flags, mirror=None))
        await self.alarm("mirror_failing")
        await self._make_leader(node)
        for key in SMALL_KEYS:
            await self.write(key)
        world.oracle.store_is_lost(world.flags.store, world.flags.mirror)
        world.flags.store.destroy()
        await self.restart(world.flags)

    async def move_and_forget_a_node(self) -> None:
        world = self.cluster
        if len(world.nodes) == 1:
            return
        stale = self.rng.choice(list(world.nodes.values()))
        await self.move(but=stale)
        await self._make_leader(stale)
        await self.pause(2.0)
        await self.until(lambda: self.write(LARGE_KEYS[0], stale), f"an upload at {stale.name}")
        await self.alarm("store_mismatch")
        await self.restart(world.flags)

    async def _upload_to_both(self) -> None:
        """Without a fault, a listed mirror has a large value by the time its write is acknowledged."""
        world, mirror, key = self.cluster, self.cluster.flags.mirror, LARGE_KEYS[0]
        mirror_id, machine = world.oracle.store_at(mirror).id(), world.committed_log.machine
        await self.until(lambda: [each.id for each in world.committed.copies] == [mirror_id], "the list")
        first = machine.objects.next_number
        await self.until(lambda: self.write(key), "an upload")
        if not self._has(mirror, [each.number for each in machine.objects.scan(first - 1)]):
            raise Violation("recoverability", f"{key} was acknowledged before {mirror.url} had it")

    async def lose_the_store(self) -> None:
        world, flags = self.cluster, self.cluster.flags
        if not (world.schedule or flags.mirror.is_down):
            await self._upload_to_both()
        world.oracle.store_is_lost(flags.store, flags.mirror)
        flags.store.destroy()
        flags.mirror.is_down = False
        await self.alarm("archive_failing")
        if self.rng.random() < 0.5:  # Otherwise the alarm's command replaces the store.
            await self._switch(flags.mirror, world.new_place())

    async def lose_the_store_while_the_mirror_is_down(self) -> None:
        self.cluster.flags.mirror.is_down = True
        await self.alarm("mirror_failing")
        await self.pause(2.0)
        await self.lose_the_store()

    async def lose_the_mirror(self) -> None:
        mirror = self.cluster.flags.mirror
        self.cluster.oracle.place_is_gone(mirror)
        mirror.destroy()
        await self.alarm("mirror_failing")

    async def move_to_a_twin(self) -> None:
        """The new store has the old one's URL."""
        flags = self.cluster.flags
        await self._switch(self.cluster.new_place(flags.store), self.rng.choice((flags.store, flags.mirror)))

    async def fail_over_to_a_twin(self) -> None:
        """The mirror has the store's URL, and the store's location is lost for good."""
        world, store = self.cluster, self.cluster.flags.store
        world.oracle.place_is_gone(world.flags.mirror)
        world.flags = replace(world.flags, mirror=world.new_place(store))
        await self.restart(world.flags)
        await self.settle()
        world.oracle.store_is_lost(store, world.flags.mirror)
        store.destroy()
        store.is_down = True
        await self._switch(world.flags.mirror, world.new_place())

    async def _back_up(self) -> Promise:
        """Whatever `raftkv backup create` has just reported as backed up must be restorable."""
        world = self.cluster

        async def create() -> Promise | None:
            with suppress(ClientError):
                async with world.client(timeout_s=2.0) as client:
                    created = await client.create_snapshot()
                return Promise(world.flags.store, created["index"], created["id"])
            return None

        promise = await self.until(create, "a backup")
        listed = world.oracle.store_at(promise.place).catalogue(world.cluster).snapshots
        if any(each.snapshot == promise.pinned for each in listed):  # Otherwise a newer one has replaced it.
            world.oracle.state_of(promise)
            world.counts["checked backup"] += 1
        return promise

    def _spoil(self, place: Place, name: str) -> None:
        self.cluster.log("spoils", name, place.url)
        data = place.intact.objects.pop(name)
        if self.rng.random() < 0.5:
            at = self.rng.randrange(len(data) // 2, len(data))
            place.intact.objects[name] = data[:at] + self.rng.choice(
                (b"", bytes([data[at] ^ 1]) + data[at + 1 :])
            )

    async def _both_have_the_offers(self) -> None:
        """Stops noting offers, and waits until each store can restore whatever the other has offered."""
        world = self.cluster
        self._notes_offers = False
        index, places = (await self._back_up()).index, (world.flags.store, world.flags.mirror)
        for place in places:
            await self.until(partial(self._restores, place, Target(to_index=index)), "a copy of the backup")
        # After an earlier loss, or with a pin of its own, a store has moments that the other never gets.
        world.oracle.promises = [
            each
            for each in world.oracle.promises
            if all(self._restores(place, each.target) for place in places)
        ]

    def _restores(self, place: Place, target: Target) -> int:
        """Returns the index of the restored state, or 0."""
        with suppress(RaftkvError):
            history = BackupHistory(self.cluster.oracle.store_at(place, blocks=True), self.cluster.cluster)
            return history.state(target).machine.applied_index
        return 0

    async def _heals_by_itself(self, place: Place) -> None:
        """Waits until the store has the present and its promises again, and knows about all other damage."""
        world, index = self.cluster, self.cluster.invariants.last_committed

        def is_healed() -> bool:
            promised = (each.target for each in world.oracle.kept_promises() if each.place is place)
            return self._restores(place, Target()) >= index and all(
                self._restores(place, each) for each in promised
            )

        await self.until(is_healed, "the backups to heal")
        await self.until(partial(world.oracle.claims_only_what_it_has, place), "the damage to be recorded")
        self._notes_offers = True

    async def back_up_after_a_loss(self) -> None:
        """The store loses the chunks of its snapshots, and the operator takes backups right away."""
        store = self.cluster.flags.store

        async def back_up_thrice() -> None:
            for _ in range(3):
                await self.send("DELETE", "/v1/kv/absent")  # a new log entry, and so a new snapshot
                await self._back_up()

        self.cluster.pauses_customer = True  # Snapshots share only chunks that don't change.
        await asyncio.sleep(1.0)
        await back_up_thrice()
        await self._both_have_the_offers()
        for name in filter(_CHUNK.search, store.intact.names(self.cluster.cluster)):
            self._spoil(store, name)
        await asyncio.sleep(0.3)  # A request would join an upload that began before the loss.
        await back_up_thrice()
        self.cluster.pauses_customer = False
        await self._heals_by_itself(store)

    async def damage_one_object(self) -> None:
        flags = self.cluster.flags
        await self._both_have_the_offers()
        place = self.rng.choice((flags.store, flags.store, flags.mirror))
        names = ["store", *place.intact.names(self.cluster.cluster)]
        kind = self.rng.choice(sorted({name.rpartition(".")[2] for name in names}))
        self._spoil(place, self.rng.choice([name for name in names if name.endswith(kind)]))
        await self._heals_by_itself(place)

    async def lose_a_value(self) -> None:
        """Both stores lose a large value, before or after its key is written again, as the runbook says."""
        world, key = self.cluster, "contract"
        places = (world.flags.store, world.flags.mirror)
        number = await self._upload_for_a_while(key, places)
        await self._back_up()
        await self._both_have_the_offers()
        is_overwritten_first = self.rng.random() < 0.5
        if is_overwritten_first:
            await self._delete_for_good(key)
        world.oracle.value_is_lost(number)
        for place in places:
            place.intact.remove(place.intact.names(world.oracle.objects_at(place).part_name(number, 0)))
        if not is_overwritten_first:
            await self.alarm("values_lost")
            await self._delete_for_good(key)
        for place in places:
            self._notes_offers = False  # The mirror notices the loss after the store has.
            await self._heals_by_itself(place)

    async def block_an_object(self) -> None:
        """Requests for one object get no response, until the administrator of the store gives it up."""
        world = self.cluster
        await self._both_have_the_offers()
        place = self.rng.choice((world.flags.store, world.flags.store, world.flags.mirror))
        names = place.intact.names("")
        kinds = [_CHUNK.search, re.compile(r"\.manifest$").search, re.compile(r"\.range$").search]
        candidates = [found for kind in kinds if (found := list(filter(kind, names)))]
        place.blocked.add(name := self.rng.choice(self.rng.choice(candidates)[-3:]))
        world.log("blocks", name, place.url)
        index = world.invariants.last_committed
        await self.until(lambda: self._restores(place, Target()) >= index, "a restore around the object")
        await self.until(partial(world.oracle.claims_only_what_it_has, place), "the damage to be recorded")
        await self._back_up()
        place.intact.remove(place.blocked)
        place.blocked.clear()
        await self._heals_by_itself(place)

    async def shorten_listings(self) -> None:
        """Listings end early while a new leader looks at the stores. Nothing is lost, so no alarm may say
        so."""
        world = self.cluster
        places = (world.flags.store, world.flags.mirror)
        await self._back_up()
        known = [world.oracle.damaged_values(place) for place in places]
        for place in places:
            place.listed_share = self.rng.choice((0.0, self.rng.random()))
        await self._restart_node(await self.until(lambda: world.leader, "a leader"), world.flags)
        for _ in range(25):
            await asyncio.sleep(0.2)
            for place, before in zip(places, known, strict=True):
                if false := world.oracle.damaged_values(place) - before - world.oracle.given_up:
                    raise Violation("false alarm", f"{place.url} records the objects {false} as damaged")
        for place in places:
            place.listed_share = 1.0

    async def thin_a_link(self) -> None:
        """A part of a large value takes several timeouts to transfer. All work goes on, and nothing is
        lost."""
        world = self.cluster
        place = self.rng.choice((world.flags.store, world.flags.mirror))
        place.seconds_per_byte = TIMEOUT_S / self.rng.choice((3_000, 10_000))
        await self._upload_for_a_while("distant", (place,))
        await self._delete_for_good("distant")
        await self._both_have_the_offers()
        self._notes_offers, place.seconds_per_byte = True, 0.0
        world.counts["timeout on a thin link"] += place.timeouts

    async def _upload_for_a_while(self, key: str, places: Sequence[Place]) -> int:
        """Writes a large value that no customer touches. Returns its object, once these stores have it."""
        await self.until(lambda: self._succeeds("PUT", key, value_of(LARGE_KEYS[0], 0)), "an upload")
        number = record.reference(self.cluster.committed_log.machine.lookup(key.encode())).object
        await self.until(lambda: all(self._has(place, [number]) for place in places), "its copy")
        return number

    async def _delete_for_good(self, key: str) -> None:
        while self.cluster.committed_log.machine.lookup(key.encode()) is not None:
            await self._succeeds("DELETE", key)

    async def _succeeds(self, method: str, key: str, body: bytes = b"") -> bool:
        response = await self.send(method, f"/v1/kv/{key}", body)
        return response is not None and response.status < 300

    async def roll_a_store_back(self) -> None:
        world = self.cluster
        place = self.rng.choice((world.flags.store, world.flags.mirror))
        older = dict(place.intact.objects)
        await self.pause(2.0)
        await self._both_have_the_offers()
        if place is world.flags.store:
            world.oracle.store_is_lost(place, world.flags.mirror)
        world.oracle.place_is_gone(place)
        place.intact.objects = older
        await self._heals_by_itself(place)

    async def shorten_one_window(self) -> None:
        """One node is restarted with a much shorter `--backup-window`, and leads."""
        world = self.cluster
        if len(world.nodes) == 1:
            return
        node = self.rng.choice(list(world.nodes.values()))
        await self._restart_node(node, replace(world.flags, window_s=0.1))
        await self._make_leader(node)
        await self._back_up()
        await self.alarm("retention_mismatch")
        world.oracle.check(self.rng)
        await self.restart(world.flags)

    async def expire(self) -> None:
        """A moment leaves both stores with the window, although too little is written to fill a range."""
        world = self.cluster
        await self._both_have_the_offers()
        self._notes_offers, index = True, world.invariants.last_committed
        for place in (world.flags.store, world.flags.mirror):
            catalogue = partial(world.oracle.store_at(place).catalogue, world.cluster)
            await self.until(
                lambda catalogue=catalogue: catalogue().log[0].first > index, "the log to expire"
            )

    async def bad_sectors(self) -> None:
        """Parts that both stores have become unreadable in one of them. The rest of a value that both have
        lost is spared: it is useless, so nodes read it only if the missing part returns."""
        flags = self.cluster.flags
        spared = self.cluster.oracle.parts_of_destroyed_values(flags.store)
        for name in flags.mirror.intact.names("values."):
            if name in flags.store.intact.objects and self.rng.random() < 0.5:
                self.rng.choice((flags.store, flags.mirror)).unreadable.update({name} - spared)
        for key in KEYS:
            await self.read(key)
        places = (flags.store, flags.mirror)
        await self.until(lambda: not any(map(self._has_unreadable_values, places)), "the repairs")

    def _has_unreadable_values(self, place: Place) -> bool:
        """Whether a key or a backup in that store needs an unreadable part. The other store has the only copy
        of such a part, so the next episode must not destroy that yet."""
        world = self.cluster
        objects, catalogue = (
            world.oracle.objects_at(place),
            world.oracle.store_at(place).catalogue(world.cluster),
        )
        return any(
            place.unreadable.intersection(objects.part_names(each.number, each.size))
            for each in world.committed_log.machine.objects.scan()
            if each.state == "live"
            or (
                each.state == "retired"
                and catalogue.has_state(Extent(each.first_index, each.retired_index - 1))
            )
        )

    async def fill_the_store(self) -> None:
        await self._fill(self.cluster.flags.store)

    async def fill_the_mirror(self) -> None:
        await self._fill(self.cluster.flags.mirror)

    async def _fill(self, place: Place) -> None:
        """The store takes nothing more until a deleted value is gone."""
        world, key = self.cluster, "doomed"
        number = await self._upload_for_a_while(key, (place,))
        place.is_full = True
        await self._delete_for_good(key)
        name = world.oracle.objects_at(place).part_name(number, 0)
        await self.until(lambda: name not in place.intact.objects, f"{place.url} to free space")
        place.is_full = False

    async def rekey(self) -> None:
        world = self.cluster
        (old,), new = world.flags.keys, self.rng.randbytes(32)
        world.keys += (new,)
        for keys in ((old, new), (new, old), (new,)):
            if keys == (new,):
                for place in (world.flags.store, world.flags.mirror):
                    self.command(f"rekey --from {place.url}")
                world.keys = keys
            world.flags = replace(world.flags, keys=keys)
            await self.restart(world.flags)

    async def values_off_and_on(self) -> None:
        world, objects = self.cluster, self.cluster.committed_log.machine.objects

        async def is_in_mode(mode: str) -> bool:
            for key in LARGE_KEYS if mode == "off" else ():
                await self.delete(key)
            if objects.mode not in (mode, "draining"):
                await self.send("PUT", "/v1/cluster/values", json.dumps({"in_store": mode == "on"}).encode())
            return objects.mode == mode

        world.pauses_uploads = True
        await self.until(lambda: is_in_mode("off"), "the values to return")
        world.pauses_uploads = False
        await self.pause(1.0)
        await self.until(lambda: is_in_mode("on"), "the mode")

    async def revert(self) -> None:
        """Returns all keys to a moment that one of the stores offers."""
        await self.until(self._revert, "a revert")

    async def _revert(self) -> bool:
        """`raftkv backup revert` starts an event loop of its own, so this runs its two steps instead."""
        world, since = self.cluster, self.now()
        if not (promises := world.oracle.kept_promises()):
            return False
        promise = self.rng.choice(promises)
        machine, connect = world.oracle.state_of(promise), partial(world.client, timeout_s=2.0)
        try:
            with redirect_stderr(io.StringIO()):
                source = revert.Backup(machine, world.oracle.objects_at(promise.place))
                plan = await reverting._compare(connect, selection.Keys(), source, only_missing=False)
                await writing.write_plan(connect, plan, source, outcome := writing.Outcome())
        except ClientError:
            return False
        if promise not in world.oracle.kept_promises():  # Its values may have been deleted meanwhile.
            return False
        then = Since(since.log, sum(each.number <= machine.revision for each in since.log))
        possible = (key for key in KEYS if not world.oracle.is_given_up(machine.lookup(key.encode())))
        differing = [key for key in possible if then.values(key)[0] not in since.values(key)]
        if len(differing) > outcome.skipped:
            raise Violation("revert", f"{differing} were not reverted to entry {promise.index}")
        world.counts["reverted key"] += outcome.written
        return True

    async def recover(self) -> None:
        """All disks but one are lost. `raftkv cluster recover` makes a cluster of it, and others join."""
        world, index = self.cluster, self.cluster.invariants.last_committed
        survivor, *others = self.rng.sample(list(world.nodes.values()), len(world.nodes))
        await self.until(
            lambda: survivor.formed and survivor.core.last_applied >= index, "a disk to catch up"
        )
        await self.pause(0.2)
        world.scheduler.after(0, None, world.recover, survivor)
        await asyncio.sleep(0.1)
        for node in others:

            async def is_added(node: StoreNode = node) -> bool:
                with suppress(ClientError):
                    async with world.client(timeout_s=2.0) as client:
                        await client.add_member(
                            node.name,
                            peer=node.member.peer,
                            client_url=node.member.client_url,
                            auto_promote=True,
                        )
                return node.name in world.committed.names

            await self.until(is_added, f"{node.name} to be added")
            node.is_held = False
            world.start_later(node, 0.0)
            await self.until(lambda node=node: node.name in world.committed.voters, f"{node.name} to vote")

    async def old_disks(self) -> None:
        """All nodes start from copies of their disks. They must not change anything in either store."""
        world, nodes = self.cluster, list(self.cluster.nodes.values())
        places, copies = (world.flags.store, world.flags.mirror), {}

        def copy_disks() -> None:
            for node in nodes:
                node.end(power_cut=True)
                shutil.copytree(node.directory, node.directory.with_suffix(".copy"))
                for disk in node.host.disks.values():
                    disk.sync_later = None
                copies[node.name] = copy.deepcopy(node.host.disks)
                node.start()

        def go_back() -> None:
            world.is_rolled_back = True
            world.invariants = mock.Mock(
                last_committed=world.invariants.last_committed
            )  # Raft's guarantees end here.
            for node in nodes:
                node.end(power_cut=True)
                shutil.rmtree(node.directory)
                node.directory.with_suffix(".copy").rename(node.directory)
                node.host.disks = copies[node.name]
                node.start()
            copies["stores"] = [dict(place.intact.objects) for place in places]

        world.scheduler.after(0, None, copy_disks)
        await asyncio.sleep(0.1)
        for key in LARGE_KEYS:
            await self.until(lambda key=key: self.write(key), "an upload")
        await self.settle()
        await asyncio.sleep(1.0)  # so that the stored log has these uploads
        world.scheduler.after(0, None, go_back)
        await asyncio.sleep(0.1)
        await self.alarm("log_archive_failing")
        for key in LARGE_KEYS * 2:
            await self.write(key)
        await asyncio.sleep(2.0)
        for place, before in zip(places, copies["stores"], strict=True):
            after = place.intact.objects
            if harmed := [name for name in before | after if before.get(name) != after.get(name)]:
                raise Violation("other history", f"rolled-back nodes have changed {harmed} in {place.url}")
