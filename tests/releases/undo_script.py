"""A script that makes correct imports and moves, writes a few keys in between, and undoes them.

`python -m tests.releases.undo_script URL SEED...` prints each step's exit code and keys as JSON. Every
release since 0.8.0 can run it. It overwrites the cluster's keys.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from random import Random

from click.testing import CliRunner

from cluster.cli import cli
from raftkv.client import SyncClient

NAMES = ("tls", "debug", "db/tls", "db/debug", "cache/tls", "maintenance")
VALUES = ("true", "false", "1")  # Equal values must not be mistaken for moves.
TEMPLATE = "<<<<<<< SEARCH\n{}\n=======\nnew\n>>>>>>> REPLACE\n"


def write_input(random: Random, name: str) -> str:
    """Returns the path of a correct input, which may resemble a damaged one."""
    settings = {key: random.choice(VALUES) for key in random.sample(NAMES, random.randint(1, len(NAMES)))}
    path = Path(name + random.choice((".json", ".csv", ".toml", "")))
    match path.suffix:
        case ".json":
            path.write_text(json.dumps(settings))
        case ".csv":
            path.write_text(
                "\n".join(["Environment,production", "key,value", *map(",".join, settings.items())])
            )
        case ".toml":
            settings["prompt"] = TEMPLATE.format(random.choice(VALUES))
            path.write_text("".join(f'"{key}" = """\n{value}"""\n' for key, value in settings.items()))
        case _:
            for folder in ("db", "cache", "tools"):
                (path / folder).mkdir(parents=True)
            for key, value in (settings | {".gitmodules": "path = tools"}).items():
                (path / key).write_text(value)
    return str(path)


def commands(random: Random, client: SyncClient) -> Iterator[str]:
    """The caller runs each command before it asks for the next."""
    for step in range(4):
        yield f"import {write_input(random, f'next{step}')} --prefix next/"
        yield "export --with-end --file all.ndjson"
        first_line = Path("all.ndjson").read_text().splitlines(keepends=True)[0]
        Path("part.ndjson").write_text(first_line)
        before, load = client.revision(), f"import {write_input(random, f'live{step}')} --prefix live/"
        promote = "--prefix next/ live/ --overwrite"
        yield random.choice(
            (load, *[f"{load} --prune"] * 2, "import part.ndjson", f"mv {promote}", f"cp {promote}")
        )
        after = client.revision()
        for name in random.sample(NAMES, random.randrange(3)):
            client.put(random.choice(("live/", "next/")) + name, random.choice(VALUES))
        if after > before:
            keys = random.choice(("--all", "--prefix live/", f"live/{random.choice(NAMES)}"))
            target = random.choice((*[f"--undo {before + 1}-{after}"] * 2, f"--to-revision {before}"))
            yield f"revert {keys} {target}"


def main(url: str, *seeds: str) -> None:
    results = []
    with SyncClient(url, timeout_s=100) as client:
        for seed in seeds:
            client.delete_prefix("", all=True)
            with tempfile.TemporaryDirectory() as folder, chdir(folder):
                for command in commands(Random(seed), client):
                    words = ["kv", *command.split(), "--endpoints", url]
                    code = CliRunner().invoke(cli, words, catch_exceptions=False).exit_code
                    keys = {item.key: (repr(item.value), item.content_type) for item in client.list()}
                    results.append({"seed": seed, "command": words[1:3], "exit": code, "keys": keys})
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
