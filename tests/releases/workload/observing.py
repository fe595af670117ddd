"""Turns a result into a document that is the same in every run, for the rules in `comparison.py`."""

from __future__ import annotations

import json
import os
import re
from typing import Any

from raftkv.client import SyncClient
from tests.support.waiting import wait_until

# Of these fields only the type counts. They are random, depend on timing, or are text for people.
VARYING = re.compile(
    r"request_id|instance|detail|title|term|sha256|next_cursor|age_ms|waited_ms|seconds|hash|log_end"
    r"|cluster_id|member_id|raft_term|raft(Applied)?Index|raftTerm|dbSize(InUse)?"
)
RANDOM = re.compile(r"rkv[\w-]{20,}|(?=\d*[a-f])[0-9a-f]{10,}|\d{13,}")  # tokens and ids
DATE = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+")


def describe(value: Any, key: str = "") -> Any:
    """Objects may gain fields. Lists keep their order and length, and other values their JSON text."""
    if VARYING.fullmatch(key):
        return f"a {type(value).__name__}"
    if isinstance(value, dict):
        return {RANDOM.sub("ID", name): describe(child, name) for name, child in value.items()}
    if isinstance(value, list):
        return {"length": len(value), **{str(number): describe(item) for number, item in enumerate(value)}}
    if key in ("lease", "id") and str(value).endswith("00000"):
        return "ID"  # A lease that comes with a key is named after its place in the log.
    if key == "expires_in_ms" and isinstance(value, int):
        return f"{value:.2g}"  # Leases last for a day, so two digits outlast the test.
    text = RANDOM.sub("ID", json.dumps(value, ensure_ascii=False))
    return DATE.sub(lambda date: re.sub(r"\d", "0", date[0]), text)


def describe_text(text: str) -> Any:
    """Describes one JSON document, one on each line, or else lines, which may gain columns at their end."""
    for parts in ([text], text.splitlines()):
        try:
            documents = [json.loads(part) for part in parts]
        except ValueError:
            continue
        if all(isinstance(document, dict | list) for document in documents):
            return {**describe(documents), "on single lines": len(text.splitlines()) == len(documents)}
    return describe([_columns(line) for line in text.split("\n")])


def _columns(line: str) -> dict[str, Any]:
    if line.startswith("data: {"):  # a server-sent event
        return {"data": json.loads(line.removeprefix("data: "))}
    return {f"column {number}": cell for number, cell in enumerate(re.split(r"(\t|  )", line))}


def steps(table: str) -> list[tuple[str, str]]:
    """Returns the lines of a table, each with a unique name. An indented line continues the one before."""
    lines = [line for line in re.sub(r"\n +", " ", table).splitlines() if line and not line.startswith("#")]
    repeats = (lines[:number].count(line) for number, line in enumerate(lines))
    return [
        (f"{line} ({count + 1})" if count else line, line) for line, count in zip(lines, repeats, strict=True)
    ]


def wait_for_upload() -> None:
    """Waits until the store has the whole log. A snapshot can arrive before the entries that it covers."""
    leader = f"http://{os.environ['NODE']}"
    with SyncClient(timeout_s=100) as client:
        wait_until(lambda: client.status(leader)["log_archive"]["lag_entries"] == 0)


def align_revision() -> None:
    """Writes until the revision is a multiple of 32.

    The number of writes that a job takes is internal, and differs between releases. A call before and after
    the steps of a queue keeps all later revisions comparable.
    """
    with SyncClient(timeout_s=100) as client:
        while client.put("padding", "").revision % 32 != 31:
            pass
        client.delete("padding")
