"""Kills a leader, and finds its successors."""

from __future__ import annotations

from tests.unit.raft.bench import Node, Trio


def kill(trio: Trio, dead: Node, *observers: Node) -> None:
    trio.cut = {dead.name}
    for node in observers:
        node.engine.peer_disconnected(dead.name)
        node.engine.peer_gone(dead.name)


def others(trio: Trio, node: Node) -> list[Node]:
    return [other for other in trio.nodes.values() if other is not node]


def leaders(nodes: list[Node]) -> list[Node]:
    return [node for node in nodes if node.engine.core.leading]
