"""Rewords reports for a terminal.

Scripts parse what earlier releases printed, such as "1 keys, 10893 bytes" or "1 more may fail", and some of
it is also in JSON. So reports are composed in those words, and only a terminal gets the better ones.
"""

from __future__ import annotations

import re
import sys

import click

from cluster.commands.output import size

_NOUNS = "claims|entries|files|keys|leases|lines|objects|ranges|snapshots|users|values|watches"
_IRREGULAR = {"entries": "entry", "watches": "watch", "are": "is", "were": "was", "have": "has"}
# What follows a list of members, and its form after a single name.
_SINGULAR = {
    "still use an old secret: put the new one in the first line of their": (
        "still uses an old secret: put the new one in the first line of its"
    ),
    "still have a leader": "still has a leader",
    "at their raft addresses": "at its raft address",
    "respond here, but can't reach each other": "responds here, but not to every member",
}
_PHRASE = re.compile(
    r"(?<!\S)(?:"
    r"""b?(?P<quote>['"])(?:\\.|[^\\])*?(?P=quote)"""  # a quoted key, whose text must stay as it is
    rf"|(?P<one>1 (?:{_NOUNS})(?: are| were| have)?)\b"
    r"|(?P<bytes>\d{1,20}(?: of (?:its )?\d{1,20})?) bytes\b"
    rf"|(?<!, )(?P<name>\S+) (?P<plural>{'|'.join(_SINGULAR)})"
    r"|(?:none|(?P<failures>\d+) more) may fail)"
)


def report(text: str, *, err: bool = False) -> None:
    """Prints a line of a report. Keys and values in it must be quoted."""
    click.echo(readable(text) if (sys.stderr if err else sys.stdout).isatty() else text, err=err)


def readable(text: str) -> str:
    return _PHRASE.sub(_reword, text)


def _reword(match: re.Match[str]) -> str:
    if match["quote"]:
        return match[0].removeprefix("b")  # Python marks bytes with it.
    if match["one"]:
        return " ".join(_IRREGULAR.get(word, word.removesuffix("s")) for word in match["one"].split())
    if match["name"]:
        return f"{match['name']} {_SINGULAR[match['plural']]}"
    if match["bytes"]:
        return re.sub(r"\d+", lambda number: size(int(number[0])), match["bytes"])
    if failures := match["failures"]:
        return "tolerates 1 failure" if failures == "1" else f"tolerates {failures} failures"
    return "the next failure stops it"
