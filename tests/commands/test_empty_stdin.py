"""Empty input suggests a forgotten value or a failed command, unless an argument asks for that file."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands.imports import client, shared_node

__all__ = ["client", "shared_node"]


def put(stdin, *value) -> int:
    command = [Path(sys.executable).with_name("raftkv"), "kv", "put", "app/mode", *value]
    return subprocess.run(command, stdin=stdin, capture_output=True, check=False).returncode


@pytest.mark.parametrize(
    ("value", "expected"), [((), (2, b"fast")), (("-",), (0, b"")), (("@empty",), (0, b""))]
)
def test_an_empty_file_is_a_value_only_on_request(client, value, expected) -> None:
    Path("empty").touch()
    with open("empty", "rb") as file:
        assert (put(file, *value), client.get("app/mode").value) == expected


def test_other_empty_input_is_rejected(client) -> None:
    Path("read").write_text("a shell loop has read this")
    with open("read", "rb") as file:
        file.seek(0, os.SEEK_END)
        assert [put(stdin) for stdin in (subprocess.PIPE, subprocess.DEVNULL, file)] == [2, 2, 2]
    assert client.get("app/mode").value == b"fast"
