"""The reference of the Python client, from its signatures and docstrings."""

from __future__ import annotations

import dataclasses
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

from raftkv import client
from raftkv.client import Client, SyncClient
from raftkv.client.synchronous import SyncMirror, SyncQueue, SyncRegistration
from scripts.generate.reference_docs.markdown import definition

WIDTH = 88
_BLOCKING: dict[type, type] = {
    Client: SyncClient,
    client.Queue: SyncQueue,
    client.Mirror: SyncMirror,
    client.Registration: SyncRegistration,
}
_CONTEXT_MANAGERS = ("open", "take")  # Their annotations are those of the generators that implement them.
# The arguments of many methods. The top of the page describes them, so signatures omit their types.
_COMMON = {
    "timeout_s": ("Duration | None", "Replaces the client's timeout for this call."),
    "lock": (
        "Fence | None",
        "A `Lock`, `HeldLock` or `Job`. If it is no longer held, the write raises LockLost.",
    ),
    "idempotency_key": (
        "str | UUID | None",
        "Repeating the call with this key within 2 minutes applies it only once.",
    ),
    "idempotency_ttl_s": ("Duration | None", "Extends that period, to at most one week."),
    "endpoint": ("str | None", "The URL of the node to query. By default, any node may respond."),
}
_PLAIN = (str, bytes, bool, int, float, tuple, type(None))


def client_reference() -> Iterator[str]:
    """Yields the paragraphs that describe everything in `raftkv.client.__all__`."""
    exported = {name: getattr(client, name) for name in client.__all__}
    classes = [
        each for each in exported.values() if inspect.isclass(each) and each not in (Client, SyncClient)
    ]
    yield (
        "Signatures omit what a default shows: its type, or that `None` is allowed. They also omit the types "
        "of these common arguments:"
    )
    yield "\n".join(
        definition(name, [f"`{kind.removesuffix(' | None')}`"], text)
        for name, (kind, text) in _COMMON.items()
    )
    yield "## Client and SyncClient"
    yield _signature("SyncClient", Client)
    yield from _paragraphs(Client.__init__)
    yield from _members(Client, heading="### `{}`")

    yield "## Results, operations and objects"
    for kind in classes:
        if not issubclass(kind, Exception):
            yield f"### `{kind.__name__}`"
            if dataclasses.is_dataclass(kind):
                yield _signature(kind.__name__, kind)
            yield from _paragraphs(kind)
            yield from _members(kind, heading=f"#### `{kind.__name__}.{{}}`")

    yield "## Errors"
    for kind in classes:
        if issubclass(kind, Exception):
            yield f"### `{kind.__name__}({', '.join(base.__name__ for base in kind.__bases__)})`"
            yield from _paragraphs(kind)

    yield "## Functions and constants"
    for name, value in exported.items():
        if inspect.isfunction(value):
            yield from (f"### `{name}`", _signature(name, value), *_paragraphs(value))
        elif not inspect.isclass(value):
            yield from (f"### `{name}`", f"`{value!r}`")


def _members(kind: type, *, heading: str) -> Iterator[str]:
    """Describes the blocking form of each member, if the class has one."""
    described = _BLOCKING.get(kind, kind)
    owners = [*(base for base in described.__bases__ if base.__name__.startswith("_")), described]
    members = [item for owner in owners for item in vars(owner).items() if not item[0].startswith("_")]
    properties = [
        definition(name, [f"`{member.fget.__annotations__['return']}`"], getattr(kind, name).__doc__ or "")
        for name, member in members
        if isinstance(member, property)
    ]
    if properties:
        yield from ("Properties:", "\n".join(properties))
    for name, member in members:
        if inspect.isfunction(member):
            yield from (heading.format(name), _signature(name, member), *_paragraphs(member))


def _signature(name: str, function: Callable[..., Any]) -> str:
    signature, words = inspect.signature(function), []
    for each in signature.parameters.values():
        if each.kind is each.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        if each.name != "self":
            words.append(_argument(each))
    returned = "" if inspect.isclass(function) else f" -> {signature.return_annotation}"
    if name in _CONTEXT_MANAGERS:
        returned = returned.replace("Iterator", "ContextManager").replace("ValueReader", "ValueFile")
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    text = f"{prefix}{name}(" + ",\n".join(words) + f"){returned}"
    # Lines break only between parameters, so the spaces inside one are hidden from `textwrap`.
    lines = textwrap.fill(
        text.replace(" ", "\0"),
        WIDTH,
        subsequent_indent="    ",
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "```py\n" + lines.replace("\0", " ") + "\n```"


def _argument(argument: inspect.Parameter) -> str:
    if argument.default is argument.empty:
        return f"{argument.name}: {argument.annotation}"
    default = repr(argument.default) if type(argument.default) in _PLAIN else "..."
    is_common = argument.name in _COMMON and argument.annotation == _COMMON[argument.name][0]
    if is_common or argument.annotation == type(argument.default).__name__:
        return f"{argument.name}={default}"
    annotation = argument.annotation.removesuffix(" | None") if default == "None" else argument.annotation
    return f"{argument.name}: {annotation} = {default}"


def _paragraphs(documented: object) -> Iterator[str]:
    text = inspect.cleandoc(documented.__doc__ or "")
    if re.match(r"\w+\(", text):  # `dataclass` uses the signature if a class has no docstring.
        return
    for paragraph in filter(None, text.split("\n\n")):
        if paragraph.startswith(">>>") and "\n" not in paragraph:
            continue  # One call without its output adds little to the signature.
        if paragraph.startswith(">>>"):
            yield f"```pycon\n{paragraph}\n```"
        elif paragraph.startswith(" "):
            yield f"```text\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield paragraph
