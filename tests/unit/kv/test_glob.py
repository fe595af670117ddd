"""Patterns match what the manual says, in time that is linear in the key."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.kv.glob import GLOB_CHARACTERS_MAX, Glob

# The regular expression for each part of a pattern. No two of them join into another.
PARTS = {
    "a": "a",
    "é": "é",
    "/": "/",
    "?": "[^/]",
    "*a": "[^/]*a",
    "*/": "[^/]*/",
    "**b": ".*b",
    "/**/": "/(.*/)?",
    "[a-bb]": "[ab]",
    "[+-a]": "[a]",
    "[!a]": "[^a/]",
    r"\?": r"\?",
}


@given(
    st.lists(st.sampled_from(sorted(PARTS)), min_size=1, max_size=4), st.lists(st.text("abé/", max_size=6))
)
def test_a_glob_matches_what_its_regular_expression_does(parts: list[str], keys: list[str]) -> None:
    glob, expression = Glob("".join(parts)), "".join(PARTS[part] for part in parts)
    for key in keys:
        assert glob.matches(key.encode()) == bool(re.fullmatch(expression, key))


@pytest.mark.parametrize(
    ("pattern", "prefix", "matching", "others"),
    [
        (
            "s/*/leader",
            b"s/",
            [b"s/a/leader", b"s//leader"],
            [b"s/a/b/leader", b"s/a/leaders", b"t/a/leader"],
        ),
        ("a/**/*.json", b"a/", [b"a/x.json", b"a/b/c/x.json"], [b"ax.json", b"a/x.json/y"]),
        ("**/b", b"", [b"b", b"a/b"], [b"ab"]),
        ("a**/b", b"a", [b"a/b", b"ax/y/b"], [b"ab"]),
        ("a/**", b"a/", [b"a/", b"a/b/c"], [b"a"]),
        (r"a\*?", b"a*", [b"a*\xff", "a*é".encode()], [b"abc", b"a*/"]),
        ("plain", b"plain", [b"plain"], [b"plainer"]),
    ],
)
def test_examples(pattern: str, prefix: bytes, matching: list[bytes], others: list[bytes]) -> None:
    glob = Glob(pattern)
    assert glob.prefix == prefix
    assert [key for key in matching + others if glob.matches(key)] == matching


def test_a_pattern_that_would_backtrack_for_ever_ends() -> None:
    assert not Glob("*a" * (GLOB_CHARACTERS_MAX // 2)).matches(b"a" * 4095 + b"b")


@pytest.mark.parametrize("pattern", ["", "a[", "a[]", "[!]", "a\\", "[z-a]", "a" * (GLOB_CHARACTERS_MAX + 1)])
def test_a_malformed_pattern_is_refused(pattern: str) -> None:
    with pytest.raises(ValueError, match=r"incomplete|backwards|expected 1 to"):
        Glob(pattern)
