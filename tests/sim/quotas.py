"""Simulates teams that fill their quotas, while an administrator changes those, in the world of `backups.py`.

The teams use every kind of write, transactions, range deletes, and leases that expire. Nodes crash, load and
install snapshots, and in the end the cluster is restored from its backup. These properties must hold:

- On every node after every entry, and in every restored state, the usage of each quota equals a recount.
- No command takes a prefix or a token beyond its quota, or further beyond it.
- A refused command changes no key and no lease, and a delete is never refused.
- A restored state has the quotas that the cluster had at that index.

The recount decodes each item, and shares no code with `kv/usage.py`.
"""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Hashable
from unittest import mock

import msgspec

from raftkv.backup.reading.recovery import Recovered
from raftkv.errors import RaftkvError
from raftkv.kv import command, operations
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, Step
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.operations.queues import Enqueue, EnqueueDelayed
from raftkv.kv.quotas import BeyondQuota, PrefixQuota, TokenQuota
from raftkv.kv.tokens import Token
from raftkv.raft import applier
from tests.sim.backups import BackupWorld, small_backup_limits
from tests.sim.invariants import Violation
from tests.sim.node import MEMBERSHIP_ENTRY, NodeProcess, disk_of, membership, small_limits
from tests.sim.scheduler import Owner
from tests.sim.world import Result

# The clients of `client.py` expect no refusal, so their keys have no quota.
PREFIXES = (b"q/", b"q/a", b"q/a/", b"q/a/x/", b"q/b/")
KEYS = tuple(prefix + name for prefix in PREFIXES for name in (b"1", b"2", b"3"))
TOKENS = ("a", "b")
LEASES = range(1, 7)
DELETES = (operations.Delete, operations.DeleteRange, operations.DeletePrefix, operations.EndLease)

Amounts = dict[tuple[bytes | str, str], int]  # by owner and resource


def recount(machine: Machine) -> Amounts:
    items = machine.scan(b"q/", b"q0", ALL_KEYS)
    amounts: Amounts = {}
    for prefix in PREFIXES:
        sizes = [len(item.key) + item.size for item in items if item.key.startswith(prefix)]
        amounts[prefix, "keys"], amounts[prefix, "bytes"] = len(sizes), sum(sizes)
    charged = machine.leases.charged.table
    owners = Counter(charged.get(lease.id.to_bytes(8)) for lease in machine.leases)
    return amounts | {(token, "leases"): owners[token.encode()] for token in TOKENS}


def limits(machine: Machine) -> dict[tuple[bytes | str, str], int | None]:
    quotas = machine.quotas
    return {
        **{(prefix, "keys"): account.quota.keys for prefix, account in quotas.accounts.items()},
        **{(prefix, "bytes"): account.quota.bytes for prefix, account in quotas.accounts.items()},
        **{(token, "leases"): quota.leases for token, quota in quotas.tokens.items()},
    }


def check_usage(machine: Machine, where: str) -> None:
    counted: Amounts = {(token, "leases"): machine.leases.charged.counts[token] for token in TOKENS}
    for prefix, account in machine.quotas.accounts.items():
        counted[prefix, "keys"], counted[prefix, "bytes"] = account.used.keys, account.used.bytes
    actual = recount(machine)
    for name, amount in counted.items():
        if amount != actual[name]:
            raise Violation("usage", f"{where} has counted {amount} for {name}, a recount {actual[name]}")


def any_command(rng: random.Random) -> Command:
    prefix, token, lease = rng.choice(PREFIXES), rng.choice(TOKENS), rng.choice(LEASES)
    ttl_ms = rng.choice((100, 500, 2_000))
    prefix_quota = PrefixQuota(rng.choice((None, 0, 40, 90, 200)), rng.choice((None, 1, 3, 6)))
    choices: list[tuple[int, Command]] = [
        (20, any_step(rng)),
        (10, operations.Transaction((), tuple(any_step_or_job(rng) for _ in range(rng.randint(1, 5))), ())),
        (1, operations.DeletePrefix(prefix, rng.randint(1, 5))),
        (5, operations.GrantOwnedLease(ttl_ms, lease, owner=token)),
        (3, operations.OwnedClaim(rng.choice(KEYS), b"me", lease=lease, ttl_ms=ttl_ms, owner=token)),
        (1, operations.EndLease(lease)),
        (4, operations.SetPrefixQuota(prefix, prefix_quota)),
        (1, operations.SetPrefixQuota(prefix, None)),
        (2, operations.SetTokenQuota(token, TokenQuota(rng.randint(0, 2)), held=(lease,))),
        (1, operations.SetTokenQuota(token, None)),
        (2, operations.CreateToken(Token(token, token, (), b"", b"", (0, 0, 0), created_ms=0))),
    ]
    weights, commands = zip(*choices, strict=True)
    return rng.choices(commands, weights)[0]


def any_step(rng: random.Random) -> Step:
    key, value = rng.choice(KEYS), b"7" * rng.randint(0, 30)
    start, end = sorted(rng.sample(KEYS, 2))
    steps = (
        operations.Put(key, value),
        operations.Put(key, value, "text/plain"),
        operations.LeasedPut(key, value, ttl_ms=rng.choice((100, 1_000))),
        operations.LeasedPut(key, value, lease=rng.choice(LEASES)),
        operations.Append(key, value, value_bytes_max=60),
        operations.Increment(key, rng.choice((-1_000, 1, 1_000))),
        operations.Touch(key, ttl_ms=500),
        operations.Delete(key),
        operations.DeleteRange(start, end, rng.randint(1, 4)),
    )
    return rng.choice(steps)


def any_step_or_job(rng: random.Random) -> Step:
    queue = rng.choice(PREFIXES).removesuffix(b"/")
    jobs = Enqueue(queue, b"job"), EnqueueDelayed(queue, b"job", delay_ms=100)
    return rng.choice(jobs) if rng.random() < 0.1 else any_step(rng)


class QuotaWorld(BackupWorld):
    def __init__(self, seed: int, nodes: int) -> None:
        super().__init__(seed, nodes)
        self._audited = Machine()  # It applies the committed commands one at a time.
        self._checked: dict[str, tuple[Machine, int]] = {}  # each node's machine and index at its last check
        self._apply_reference = self.invariants.apply_reference
        self.invariants.apply_reference = self._audit
        self._teams = self.rng("teams")
        self.scheduler.after(0.5, None, self._act)

    def _act(self) -> None:
        if self.settling:
            return
        self.scheduler.after(self._teams.expovariate(60), None, self._act)
        process = self.processes[self._leader() or self.names[0]]
        if isinstance(process, NodeProcess):
            self.scheduler.after(0.0, process.owner, _propose, process, any_command(self._teams))

    def _audit(self, index: int, payload: bytes) -> Hashable:
        if payload[:1] == b"\x00":
            time_ms, commands = command.decode_entry(payload[1:])
            for each in commands:
                self._audit_command(index, time_ms, each)
        return self._apply_reference(index, payload)

    def _audit_command(self, index: int, time_ms: int, each: Command) -> None:
        machine = self._audited
        before, content = recount(machine), _content(machine)
        result = machine.apply(index, time_ms, each).result
        check_usage(machine, f"the state after {each}")
        after = recount(machine)
        if isinstance(result, BeyondQuota):
            self.counts[f"{type(each).__name__} refused"] += 1
            if isinstance(each, DELETES) or _content(machine) != content:
                raise Violation("refusal", f"{each} was refused, but is a delete or has changed something")
        elif isinstance(each, operations.EndLease) and each.expired and after != before:
            self.counts["expiries that freed a quota"] += 1
        if not isinstance(each, operations.SetTokenQuota):  # It charges leases that exist already.
            for name, limit in limits(machine).items():
                if limit is not None and after[name] > max(limit, before[name]):
                    raise Violation("quota", f"{each} took {name} to {after[name]}, beyond {limit}")

    def _after_event(self, owner: Owner) -> None:
        super()._after_event(owner)
        process = self.processes[owner.name]
        if isinstance(process, NodeProcess) and process.formed and not process.engine.applier.suspended:
            machine = process.engine.machine
            if self._checked.get(owner.name) != (machine, machine.applied_index):
                self._checked[owner.name] = machine, machine.applied_index
                check_usage(machine, owner.name)

    def _check_state(self, restored: Recovered, what: str) -> None:
        """A restore takes the newest tokens, so its state hash need not be one that the cluster had."""
        machine = restored.machine
        revision = machine.revision if restored.target.to_revision is not None else None
        expected = self.state_at(machine.applied_index, revision)
        check_usage(machine, what)
        self.counts["restored with quotas"] += bool(limits(machine))
        self._require(
            (limits(machine), recount(machine)) == (limits(expected), recount(expected)),
            f"{what}: wrong quotas",
        )


def _propose(process: NodeProcess, each: Command) -> None:
    with contextlib.suppress(RaftkvError):
        process.engine.propose([command.encode(each)], lambda outcome: None)


def _content(machine: Machine) -> object:
    return machine.revision, machine.scan(b"q/", b"q0", ALL_KEYS), [lease.id for lease in machine.leases]


def run_quotas(seed: int, nodes: int = 3) -> Result:
    rng = random.Random(f"{seed} bounds")
    with (
        small_limits(rng),
        small_backup_limits(rng),
        mock.patch.object(applier, "LONG_ENTRY_KEYS", rng.choice((1, applier.LONG_ENTRY_KEYS))),
    ):
        world = QuotaWorld(seed, nodes)
        voters = [disk_of(name) for name in world.founders]
        world.invariants.formed(MEMBERSHIP_ENTRY + msgspec.json.encode(membership(world.founders)), voters)
        return world.run()
