"""Generates programs with a replicated object, from the idioms that worked with a release."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

METHODS = 4
CALLS_PER_PHASE = 4


@dataclass(frozen=True)
class Idiom:
    statement: str  # in a replicated method with the parameter `n`
    early: str = "pass"  # in `__init__`, before `super().__init__()`
    read: str = "None"  # an expression that shows its effect
    outside: str = ""  # at the top level of the module


def _nested(*calls: str) -> list[Idiom]:
    """Their results, their exceptions and their order all matter."""
    return [Idiom(f"self.items.append({call})") for call in calls]


def _one_each(attribute: str, *hooks: str) -> Idiom:
    """A lambda in the class itself would be its own code, so the hooks are made outside."""
    return Idiom(
        f"self.{attribute}(n)",
        f"self.{attribute} = make_{attribute}(self)['abc'.index(name)]",
        outside=f"def make_{attribute}(self): return {', '.join(hooks)}",
    )


_INDIRECT = (
    "LAMBDAS[n % 2](self, n)",
    "self.closure(n)",
    "RULES['bonus'](self, n)",
    "renamed(self, n)",
    "Gold().apply(self, n)",
    "POLICY.apply(self, n)",
    "dispatched(n, self)",
    "functools.partial(renamed, self)(n)",
    "self.importing(n)",
    "self.policy.apply(self, n)",
)

COMMON = [
    Idiom("self.items.append(n)"),
    Idiom("self.table[str(n % 3)] = sorted({n, len(self.items)})"),
    Idiom("if n % 5 == 0: raise KeyError(n)"),
    *_nested("self.credit(n)", "bonus(self, n)", "getattr(self, 'credit')(n)", "Policy().apply(self, n)"),
]

# Replicas a and b register the same function. If one method has both idioms, they make equal calls.
_SHARED_HOOK = (
    Idiom("self.hook and self.hook(n)", "self.hook = name == 'a' and functools.partial(bonus, self)"),
    Idiom("[hook(self, n) for hook in HOOKS]", "HOOKS.extend([bonus, bonus] if name == 'b' else [])"),
)

THEMES = {
    "wrong arguments": [],
    "indirect calls": [Idiom(call) for call in _INDIRECT],
    "results of indirect calls": _nested(*_INDIRECT),
    "local data": [
        Idiom("self.cache.pop(n, None)", "self.cache = {}", "self.cache.setdefault(self.name, 1)"),
        Idiom("self.seen.append(self.name)", "self.seen = []"),
        Idiom("self.last = self.name", "self.last = None"),
    ],
    "local resources": [
        Idiom("self.event.set()", "self.event = asyncio.Event()"),
        Idiom("self.inbox.put_nowait(n)", "self.inbox = asyncio.Queue()"),
        Idiom("self.flags[0].set()", "self.flags = [threading.Event(), asyncio.Event()]"),
        Idiom("self.slots.release()", "self.slots = asyncio.Semaphore()"),
    ],
    "hooks": [
        *_SHARED_HOOK,
        Idiom("self.confirm()", "self.confirm = functools.partial(bonus, self, 1000 * ord(name))"),
    ],
    # Each replica has a hook of its own, and their calls are equal.
    "hooks that look alike": [
        _one_each("twin", *["lambda n: self.credit(n)"] * 3),
        _one_each(
            "helped", "lambda n: bonus(self, n)", "lambda n: bonus(self, n)", "lambda n: renamed(self, n)"
        ),
        _one_each("wrapped", *["logged(lambda n: self.credit(n))"] * 3),
        _one_each("looping", *["lambda n: [self.credit(n) for _ in range(2)]"] * 3),
        Idiom("self.branch(n)", "self.branch = hook_for(name, self)"),
    ],
    "early state": [
        Idiom("self.count += n", "self.count = 0", "self.count"),
        Idiom("self.log.append(n)", "self.log = []", "self.log"),
    ],
}

_TEMPLATE = """
import asyncio, functools, threading
from pysyncobj import SyncObjConsumer, replicated

def bonus(bank, n):
    return bank.credit(n)

@functools.singledispatch
def dispatched(n, bank): ...

dispatched.register(int, lambda n, bank: bank.credit(n))

def logged(hook):
    return lambda n: hook(n)

def closure_for(name, bank):
    return lambda n: name and bank.credit(n)

def hook_for(name, bank):
    if name == 'a':
        def hook(n): bank.credit(n)
    elif name == 'b':
        def hook(n): bank.credit(n)
    else:
        def hook(n): pass
    return hook

LAMBDAS = lambda bank, n: bank.credit(n), lambda bank, n: bank.credit(n)
{outside}

class Policy:
    def apply(self, bank, n):
        return bank.credit(n)

class Gold(Policy): ...

RULES, POLICY, HOOKS = dict(bonus=bonus), Policy(), []
from THIS_MODULE import bonus as renamed

class Bank(SyncObjConsumer):
    def __init__(self, name):
        self.name, self.policy, self.closure = name, Policy(), closure_for(name, self)
        {early}
        super().__init__()
        self.balance, self.items, self.table = 0, [], dict()

    def show(self):
        return [self.balance, self.items, self.table, {reads}]

    def importing(self, n):
        from THIS_MODULE import bonus
        return bonus(self, n)

    @replicated
    def nothing(self): ...

    @replicated
    def rare(self, n): ...

    @replicated
    def credit(self, n):
        self.balance += n
        return 2 * n
"""

_DECLARATION = """
import raftkv.objects
declared_bonus = raftkv.objects.hook('bonus', each_process=True)(bonus)
REPLICA_OPTIONS = dict(hooks='declared')
"""


@dataclass(frozen=True)
class Program:
    source: str
    phases: list[list[tuple]]  # of calls: the name of a replica, a method, and its arguments
    shares_a_hook: bool  # whether one method makes two replicas run the same hook with equal arguments


def generate(theme: str, seed: int, replicas: str, phases: int) -> Program:
    """The program has each idiom of the theme, among common ones."""
    random, idioms = Random(f"{theme} {seed}"), THEMES[theme]
    source = _TEMPLATE.format(
        outside="\n".join(idiom.outside for idiom in idioms),
        early="; ".join(idiom.early for idiom in idioms),
        reads=", ".join(idiom.read for idiom in idioms),
    )
    statements = [idiom.statement for idiom in (*idioms, *random.choices(COMMON, k=2 * METHODS))]
    random.shuffle(statements)
    for number in range(METHODS):
        # Each statement has a method of its own, so that what one of them names doesn't affect the others.
        steps = range(number, len(statements), METHODS)
        source += "".join(f"\n    def step{step}(self, n):\n        {statements[step]}\n" for step in steps)
        body = "".join(f"self.step{step}(n); " for step in steps)
        source += (
            f"\n    @replicated\n    def method{number}(self, n):\n        {body}return len(self.items)\n"
        )

    def phase() -> list[tuple]:
        calls: list[tuple] = [
            (random.choice(replicas), f"method{random.randrange(METHODS)}", random.randrange(1, 100))
            for _ in range(CALLS_PER_PHASE)
        ]
        if theme == "wrong arguments":
            calls.append((random.choice(replicas), "rare", *random.choice([(), (1, 2)])))
        return calls

    shared = {idiom.statement for idiom in _SHARED_HOOK}
    shares_a_hook = any(shared.issubset(statements[number::METHODS]) for number in range(METHODS))
    return Program(source, [phase() for _ in range(phases)], shares_a_hook)


def with_declared_hooks(program: Program) -> Program:
    """Edits a "hooks" program of 0.3.0 as CHANGELOG.md advises."""
    source = program.source
    for idiom in THEMES["hooks"]:
        source = source.replace(idiom.early, idiom.early.replace("bonus", "declared_bonus"))
    return replace(program, source=source + _DECLARATION)
