"""Other programs read a `.env` export as the stored values, unless they need shell escapes."""

import json
import subprocess
from itertools import product

import dotenv
import pytest

from cluster.formats import env_file
from cluster.formats.records import Entry
from tests.support.needs import ROOT

TEXTS = [
    *("".join(each) for length in range(4) for each in product("\\'\"$`n#\n ", repeat=length)),
    "a\r\nb",
    "a\rb",
    r'{"key":"a\nb\n","quote":"\""}',
    r"^\w+\.log$",
    r"C:\temp\new ${HOME}",
]
VALUES = {f"V{number}": text for number, text in enumerate(TEXTS)}
ENTRIES = [Entry(name, text.encode()) for name, text in VALUES.items()]


def shell(path):
    script = '. "$0"; printf "%s\\0" ' + " ".join(f'"${name}"' for name in VALUES)
    return dict(
        zip(VALUES, subprocess.check_output(["sh", "-c", script, path]).decode().split("\0"), strict=False)
    )


def importer(path):
    return {
        each.key: each.operation["value"].decode() for each in env_file.read(path.read_bytes().decode(), None)
    }


def python_dotenv(path):
    return dotenv.dotenv_values(path, interpolate=False)


def node(path):
    if b"--env-file" not in subprocess.check_output(["node", "--help"]):
        pytest.skip("--env-file needs Node.js 20.6")
    return json.loads(
        subprocess.check_output(["node", f"--env-file={path}", "-p", "JSON.stringify(process.env)"])
    )


def compose(path):
    file = path.with_name("compose.yml")
    file.write_text(f"name: app\nservices: {{app: {{image: app, env_file: {path.name}}}}}")
    command = [ROOT / ".cache/compose/bin/docker-compose", "-f", file, "config", "--format=json"]
    output = subprocess.check_output(command).replace(b"$$", b"$")  # The output is a Compose file again.
    return json.loads(output)["services"]["app"]["environment"]


@pytest.mark.parametrize(
    "reader",
    [
        shell,
        importer,
        python_dotenv,
        pytest.param(node, marks=pytest.mark.needs("node")),
        pytest.param(compose, marks=pytest.mark.needs("compose v2")),
    ],
)
def test_a_reader_gets_the_stored_values(tmp_path, reader):
    excused = [] if reader in (shell, importer) else env_file.keys_with_escapes(ENTRIES)
    path = tmp_path / "app.env"
    # Node.js ends a value at an escaped quote, and the rest can spoil the next variable.
    path.write_text(env_file.write([entry for entry in ENTRIES if entry.key not in excused]))
    read = reader(path)
    assert {
        text: read.get(name)
        for name, text in VALUES.items()
        if name not in excused and read.get(name) != text
    } == {}


def test_json_patterns_and_windows_paths_need_no_escapes():
    assert env_file.keys_with_escapes(ENTRIES[-3:]) == []
