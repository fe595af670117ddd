"""Mistakes that take several steps are rare in a uniform sample. So a plan chains such sequences, assigns
their roles at random, and mixes in arbitrary steps."""

import random
from dataclasses import dataclass

NODES = (0, 1, 2)
SEQUENCES = 2
ACTIONS = ("stop", "start", "recover", "add_others", "upgrade", "roll_back", "clear")


@dataclass(frozen=True)
class Step:
    """`action` is a method of the deployment. The fields after `node` apply only to a recovery."""

    action: str
    node: int
    hooks: bool = True
    deletes: str = "survivor"  # The operator deletes the pod of the "survivor", "all" pods or "none".
    interrupt_after_s: float = 0
    accepts_loss: bool = False


def plan(seed: int) -> list[Step]:
    rng = random.Random(seed)
    steps = []
    for number in range(SEQUENCES):
        choices = _sequences(rng)
        # Consecutive seeds begin with each sequence in turn.
        for step in rng.choice(choices) if number else choices[seed % len(choices)]:
            steps.append(step)
            if rng.random() < 0.2:
                steps.append(rng.choice((step, _any_step(rng), _any_step(rng))))
        steps += _each("start", *rng.sample(NODES, 3))
        steps += _each("add_others", *rng.sample(NODES, rng.choice((1, 3, 3))))
    return steps


def _sequences(rng):
    a, b, c = rng.sample(NODES, 3)
    hooks = rng.random() < 0.5
    recover_a, recover_b = Step("recover", a, hooks), Step("recover", b, hooks)
    rejected = Step("recover", a, hooks=False)
    return [
        # A rejected request stays in place during a later outage.
        [rejected, *_each("stop", b, c, a), Step("start", a)],
        # The cluster is healthy.
        [Step("recover", a, hooks, deletes="all")],
        # The operator changes the survivor while the first one is down, or while it runs.
        [
            *_each("stop", b, c),
            recover_a,
            Step("stop", a),
            Step("start", b),
            Step("recover", b, accepts_loss=True),
        ],
        [*_each("stop", b, c), recover_a, Step("start", b), recover_b],
        # The survivor is stale.
        [*_each("stop", a, b, c), Step("start", a), recover_a, Step("recover", a, accepts_loss=True)],
        # The operator gives up, and the quorum returns.
        [*_each("stop", b, c), Step("recover", a, interrupt_after_s=rng.uniform(0.2, 8)), Step("start", b)],
        # A rollback brings a rejected request back.
        [
            rejected,
            Step("clear", a),
            *_each("stop", b, c),
            Step("roll_back", a),
            Step("stop", a),
            Step("start", a),
        ],
    ]


def _each(action, *nodes):
    return [Step(action, node) for node in nodes]


def _any_step(rng):
    return Step(
        rng.choice(ACTIONS),
        rng.choice(NODES),
        hooks=rng.random() < 0.5,
        deletes=rng.choice(("survivor", "all", "none")),
        interrupt_after_s=rng.choice((0, rng.uniform(0.2, 8))),
        accepts_loss=rng.random() < 0.3,
    )
