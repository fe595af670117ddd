"""A pipe gets the whole data as it arrives. Only a terminal gets truncated values."""

import subprocess
import sys

import pytest

from cluster.commands.output import print_table
from tests.cluster.commands import run_bytes, run_text
from tests.commands.shared_node import client, shared_node
from tests.unit.cluster.commands.terminal import on_terminal

__all__ = ["client", "shared_node"]

LONG = "é" * 300 + "needle"


@pytest.mark.parametrize(
    "line",
    ["kv list", "kv history long/1", "watch --prefix long/ --initial --count 2", "queue list q", "locks"],
)
def test_only_a_terminal_gets_truncated_values(client, line) -> None:
    for key in ("long/1", "long/1", "long/2"):
        client.put(key, LONG)
        client.queue("q").put(LONG)
    with client.lock("held", value=LONG):
        piped = run_text(*line.split())
        assert (LONG in piped.stdout, piped.stderr) == (True, "")
        assert "needle" not in on_terminal(run_text, *line.split()).stdout
        assert LONG in on_terminal(run_text, *line.split(), "--no-trunc").stdout


@pytest.mark.parametrize("options", [(), ("--no-trunc",)])
def test_a_whole_value_stays_in_its_cell(client, options) -> None:
    client.put("z", b"a\tb\n\xff")
    assert run_text("kv", "list", "z", *options).stdout.endswith("\t" + r"a\tb\n\xff" + "\n")


def test_a_dry_run_shows_whole_values(client) -> None:
    client.put("A", LONG)
    done = run_bytes("kv", "import", "-", "--format=env", "--dry-run", stdin=f"A={LONG}s".encode())
    assert f"\t{LONG}\t{LONG}s\n" in done.stdout.decode()


def test_keys_only_prints_only_keys(client) -> None:
    assert run_text("kv", "list", "app/", "--keys-only").stdout == "app/a\napp/b\n"
    assert run_text("kv", "list", "app/", "--keys-only", "--null").stdout == "app/a\0app/b\0"


def test_two_different_prefixes_are_rejected(client) -> None:
    assert [run_text("kv", "list", "app/", "--prefix", each).returncode for each in ("app/", "x")] == [0, 2]


def test_a_diff_keeps_the_escape_sequences_of_a_value(client) -> None:
    assert "+\x1b[1mbold\n" in run_text("kv", "diff", "app/a", "\x1b[1mbold").stdout


def test_a_table_is_streamed_and_begins_with_its_first_row(capsys) -> None:
    def rows():
        for number, printed in enumerate(["", "name\n0\n", "1\n"]):
            sys.stdout.flush()
            assert capsys.readouterr().out == printed
            yield [number]

    print_table(["name"], rows())
    assert capsys.readouterr().out == "2\n"


def test_a_file_gets_blocks_and_the_rows_before_an_error(tmp_path, monkeypatch) -> None:
    path = tmp_path / "output"

    def rows():
        yield from ([number] for number in range(3))
        assert path.read_text() == ""
        raise ConnectionError

    with path.open("w") as stdout:
        monkeypatch.setattr(sys, "stdout", stdout)
        with pytest.raises(ConnectionError):
            print_table(["name"], rows())
        assert path.read_text() == "name\n0\n1\n2\n"


@pytest.mark.parametrize("line", ["get long", "export --prefix long --format json"])
def test_a_disk_that_fills_during_an_unbuffered_write_is_an_error(client, tmp_path, line) -> None:
    client.put("long", "v" * 10_000)
    # Without -B, the limit would also truncate the cached bytecode.
    command = ["sh", "-c", 'ulimit -f 2 && exec "$@"', "sh", sys.executable, "-Bu", "-m", "raftkv"]
    with (tmp_path / "output").open("wb") as file:
        done = subprocess.run([*command, *line.split()], stdout=file, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, b"can't write the output" in done.stderr) == (1, True)
