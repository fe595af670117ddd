"""A script that imports generated files, and exports the keys under generated names.

`python -m tests.releases.file_script URL SEEDS` prints what happened as JSON. It uses only the command
line and the client, so every release since 0.2.0 can run it. It overwrites the cluster's keys.
"""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner

from cluster.cli import cli
from raftkv.client import SyncClient

Pairs = list[tuple[str, str]]

KEYS = ("host", "PORT", "db_user", "app.name", "log-level", "a/b", "on")
VALUES = (
    *("one", "5432", "1.10", "007", "true", "no", "null", "", "[1, 2]", "{}", "Zürich", "two words", "a;b"),
    *("x #1", "x#y", "it's", "`id` > 5", "${HOME}", "a=b", "http://h:1/p", r"K\u00f6ln", r"a\:b", r"\d+\t"),
    *(r"bell\a", r"Q:\nWhy?"),
)
EXPORT_NAMES = ("a", "a.json", "a.yaml", "a.toml", "a.env", "a.properties", "a.ini", "a.tsv", "a.csv.gz")
EXPORT_OPTIONS = ("", "", "", "", "--format=json", "--format=yaml", "--format=env", "--format=csv")


def assignments(random: Random, pairs: Pairs) -> str:
    form = random.choice(("{}={}\n", '{}="{}"\n', "{} = '{}'\n", "export {}={} # note\n"))
    return "".join(form.format(*pair) for pair in pairs)


def sections(random: Random, pairs: Pairs) -> str:
    lines = (f'"{key}" = {value if value == "5432" else json.dumps(value)}\n' for key, value in pairs)
    return random.choice(("", "[db]\n")) + "".join(lines)


def yaml_documents(random: Random, pairs: Pairs) -> str:
    form = random.choice(("{}: {}\n", "{}: '{}'\n", "{}:\n  inner: {}\n", "{}:\n- {}\n"))
    return random.choice(("", "---\n")).join(form.format(*pair) for pair in pairs)


def json_document(random: Random, pairs: Pairs) -> str:
    extra = random.choice((1, None, [True, "x"], {"$base64": "/w=="}, {"k" * 4092: "too long a key"}))
    return json.dumps({**dict(pairs), "x": extra}, indent=random.choice((None, 2)))


def json_lines(random: Random, pairs: Pairs) -> str:
    content_type = random.choice(("text/plain", "application/json"))
    records = ({"key": key, "value": value, "content_type": content_type} for key, value in pairs)
    return "".join(json.dumps(record) + "\n" for record in records)


def table(random: Random, pairs: Pairs) -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=random.choice(",;\t"), lineterminator="\n").writerows(
        [("key", "value"), *pairs]
    )
    return text.getvalue()


# `.properties` is missing, because 0.2.0 misread such files as `.env`.
WRITERS = (
    *[("a.env", assignments)] * 3,
    ("a.toml", sections),
    ("a.yaml", yaml_documents),
    ("a.json", json_document),
    ("a.ndjson", json_lines),
    ("a.csv", table),
)


def kv(client: SyncClient, *arguments: str, stdin: bytes = b"") -> int:
    words = ["kv", *filter(None, arguments), "--prefix=files/", "--endpoints", client.endpoints[0]]
    return CliRunner().invoke(cli, words, stdin, catch_exceptions=False).exit_code


def import_file(random: Random, client: SyncClient) -> dict[str, Any]:
    own_name, write = random.choice(WRITERS)
    text = write(random, [(key, random.choice(VALUES)) for key in random.sample(KEYS, random.randint(1, 3))])
    name = random.choice((own_name, own_name, "-", "a.conf", "a.cfg", "a.ini"))
    data = text.replace("\n", random.choice(("\n", "\r\n"))).encode(random.choice(("utf-8", "utf-16")))
    Path(name).write_bytes(data)
    code = kv(client, "import", name, stdin=data)
    items = list(client.list("files/"))
    return {
        "input": f"{name}: {text[:200]}",
        "exit": code,
        "values": {item.key: repr(item.value) for item in items},
        "types": {item.key: item.content_type for item in items},
    }


def export_file(random: Random, client: SyncClient) -> dict[str, Any]:
    if random.random() < 0.3:
        client.put("files/logo", b"\xff")
    path, option = Path("exported-" + random.choice(EXPORT_NAMES)), random.choice(EXPORT_OPTIONS)
    code = kv(client, "export", f"--file={path}", option)
    data = b"" if code else path.read_bytes()
    text = "gzip: " + gzip.decompress(data).decode() if data.startswith(b"\x1f\x8b") else data.decode()
    return {"input": f"{path} {option}", "exit": code, "text": re.sub(r'(?<=revision":)\d+', "N", text)}


def main(url: str, seeds: str) -> None:
    results = []
    with SyncClient(url, timeout_s=100) as client, tempfile.TemporaryDirectory() as folder, chdir(folder):
        for random in map(Random, range(int(seeds))):
            client.delete_prefix("files/")
            results.append({"import": import_file(random, client), "export": export_file(random, client)})
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
