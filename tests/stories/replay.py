"""Runs a story's commands and replaces the recorded output with the actual output."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from tests.stories.cluster import Cluster

STORIES = sorted(Path(__file__).parent.glob("[0-9]*.md"))
BLOCK = re.compile(r"^```text\n(> .*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND_S = 0.05


def replay(story: str) -> str:
    """Returns the story with its current output."""
    cluster = Cluster()

    def run(block: re.Match[str]) -> str:
        lines = []
        for line in block[1].splitlines():
            if line.startswith("> "):
                lines += [line, *do(cluster, line.removeprefix("> "))]
        return "\n".join(["```text", *lines, "```"])

    return BLOCK.sub(run, story)


def do(cluster: Cluster, line: str) -> list[str]:
    """Runs one command and returns the resulting events."""
    for pattern, action in COMMANDS.items():
        words = re.fullmatch(pattern, line)
        if words is not None:
            action(cluster, *words.groups())
            cluster.run(0.0 if line == "logs" or line.startswith("wait") else COMMAND_S)
            return cluster.transcript.take()
    raise ValueError(f"{line!r} is not a command: tests/stories/__init__.py lists them")


def seconds(text: str) -> float:
    return float(text.removesuffix("ms")) / 1000


NODE, TIME = r"(n\d)", r"(\d+ms)"
COMMANDS: dict[str, Callable[..., None]] = {
    rf"elect {NODE}": Cluster.elect,
    rf"put (\w+) (\w+) at {NODE}": Cluster.put,
    rf"put n from 1 to (\d+) at {NODE}": Cluster.fill,
    rf"read (\w+) at {NODE}": Cluster.read,
    rf"wait {TIME}": lambda cluster, time: cluster.run(seconds(time)),
    r"cut (.+) \| (.+)": lambda cluster, one, other: cluster.cut(one.split(), other.split()),
    r"heal": Cluster.heal,
    rf"crash {NODE}": Cluster.crash,
    rf"start {NODE}": Cluster.start,
    rf"wipe {NODE}": Cluster.wipe,
    rf"slow {NODE} {TIME}": lambda cluster, name, time: cluster.slow(name, seconds(time)),
    rf"timeout {NODE} {TIME}": lambda cluster, name, time: cluster.timeout(name, seconds(time)),
    rf"campaign {NODE}": Cluster.campaign,
    rf"campaign {NODE} and {NODE}": Cluster.campaign,
    rf"transfer to {NODE}": Cluster.transfer,
    rf"add {NODE}": Cluster.add,
    rf"remove {NODE}": Cluster.remove,
    r"logs": Cluster.logs,
}
