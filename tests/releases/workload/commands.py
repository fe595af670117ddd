"""The command line, as a script sees it: exit codes, standard output, and the files that it writes.

`python -m tests.releases.workload.commands FILE` runs the steps in the current directory, against the nodes
at RAFTKV_ENDPOINTS, and writes what it saw into FILE. It runs under either build, so it imports only the
entry point of the command.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import stat
import sys
from pathlib import Path
from string import Template
from typing import Any

from click.testing import CliRunner

from cluster.cli import cli
from tests.releases.workload.observing import describe_text, steps

FILES = {
    "in.json": '{"db": {"host": "a b", "port": 5432, "on": true, "tags": ["x", "y"]}, '
    '"text": "1\\n\\u00fc=\\""}',
    "in.yaml": "a:\n  b: 1.50\n  c: [no, ~]\n",
    "in.toml": "[a]\nb = 1_000\nc = 2020-01-02\n",
    "in.env": "# comment\nexport A='x y'\nB=\"1\\n2\" # comment\n",
    "in.properties": "a.b = x\\u00fc\nc: y\n",
    "in.csv": 'key,value\na,"x,y"\n',
    "bad.json": "{",
    "txn.json": '{"compare": [{"key": "c/a", "target": "version", "op": "==", "value": 99}],'
    '"failure": [{"get": {"key": "c/a"}}]}',
    "node.toml": 'name = "n1"\ndata_dir = "data"\nmember = ["n1=127.0.0.1:1,http://127.0.0.1:2"]\n',
    "typo.toml": 'nmae = "n1"\n',
}
# "cat" and "ls" show files. "NAME=" remembers the output, and variables in front go into the environment.
# After "?", the output is for people, and only the exit code counts. After "head" only the first line counts,
# and after "settings" only the assignments, in any order. $CLOSED is a port that refuses connections.
STEPS = r"""
kv del --all --yes -o json
kv put c/a one
kv put c/a two -o json
kv put c/b @in.json --content-type application/json -o json
kv put c/tab 'x	y'
kv put c/a no --if-absent
kv put c/none no --if-exists
kv put c/a no --if-revision 1 -o json
kv put c/a @missing-file
kv get c/a
kv get c/a -o json
kv get c/b --file value.out
cat value.out
kv get --prefix c/
kv get --prefix c/ -o json
kv get --prefix none/
kv get c/none
kv get c/a --revision 2
kv get
kv append c/a !
kv append c/a ! -o json
kv incr c/n
kv incr c/n -o json -- -3
kv incr c/a
kv cas c/n 5 --expected=-2
kv cas c/n 6 --expected 0
kv cas c/new 1 --absent -o json
kv diff c/n 5
kv diff c/n 6
kv txn txn.json
kv txn bad.json
kv list
kv list c/ --keys-only
kv list --start c/b --end c/o --limit 2 -o json
kv list none/
kv del c/new
kv del c/new
kv del c/a --if-revision 1
kv del
watch c/a --initial --count 1
watch --prefix c/ --initial --count 2 -o json
watch c/a --after 1 --count 1

kv import in.json --prefix i/ --dry-run -o json
kv import in.json --prefix i/ -o json
kv import in.yaml --prefix f/yaml/ -o json
kv import in.toml --prefix f/toml/ -o json
kv import in.env --prefix f/env/ -o json
kv import in.properties --prefix f/properties/ -o json
kv import in.csv --prefix f/csv/ -o json
? kv import bad.json
kv export --prefix f/ --format csv
kv export --prefix c/ --with-end
kv export --prefix i/ --format json
kv export --prefix i/ --format yaml --strip-prefix
kv export --prefix f/env/ --format env --strip-prefix
kv export --prefix i/ --format properties
? kv export --prefix i/ --format dir --file keys
ls keys
? kv export --prefix i/ --file out.yaml
cat out.yaml
ls out.yaml
kv del --prefix f/ -o json

LEASE= lease grant 86400
kv put c/leased v --lease $LEASE -o json
lease list $LEASE -o json
lease end $LEASE
lease end $LEASE
lock job --ttl 600 -- sh -c 'env | grep ^RAFTKV_LOCK | sort > lock.out; exit 7'
cat lock.out
lock job -- no-such-program
elect db me --ttl 600 -- true
elect db --show
queue put mail one
queue put mail two
queue work mail --count 1 --ttl 600 -- sh -c '(cat; echo; env | grep ^RAFTKV_JOB | sort) > job.out'
cat job.out
queue list mail
queue list mail -o json
queue delete mail 2
queue retry mail 9

role set team --read c/ --write c/w/ -o json
role list
role list -o json
token create app --role team --expires-in 1d -o json
? token create reader --read c/ --out token
ls token
kv get c/a --token-file token
kv put c/a no --token-file token
RAFTKV_TOKEN_FILE=token kv put c/a no
? token generate
token revoke 0123456789abcdef
role delete none

context add other --endpoints http://127.0.0.1:1
context list
context list -o json
context remove other
context use other
head member list
head token list
head lease list
member remove n9
member promote n9
cluster values -o json
? snapshot create
? backup verify latest --from $STORE
backup export c/a --from $STORE
head snapshot list
? backup revert c/a --to-revision 99999 --from $STORE
snapshot inspect missing
? backup restore --from $STORE --data-dir restored --nodes 1
? backup restore --from $STORE --data-dir restored --nodes 1
? backup status --from file://$PWD/no-store
journal verify missing
? certs dev --out certs --member n1
ls certs
? cluster health --endpoints $CLOSED --timeout 0.1
? status --endpoints $CLOSED --timeout 0.1
kv put c/a no --endpoints $CLOSED --timeout 0.1
? probe livez --address $CLOSED
? completion bash
unknown

RAFTKV_SECRET=0123456789abcdef0123 ? serve --check --config node.toml
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_CONFIG=node.toml ? serve --check --history-bytes-max 1GiB
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_ROUTE=no ? serve --check --config node.toml
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_ROUTE=no ? serve --check --config node.toml --route redirect
serve --check --config node.toml
serve --check --config typo.toml
? init 127.0.0.1 --dir hosts
ls hosts
settings hosts/n1/raftkv.toml
settings hosts/n1/raftkv.service
settings etcd-config -- --name n1 --listen-client-urls http://127.0.0.1:2379 --quota-backend-bytes 1073741824
"""


def observe() -> dict[str, Any]:
    for name, text in FILES.items():
        Path(name).write_text(text)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        variables = {**os.environ, "PWD": os.getcwd(), "CLOSED": f"127.0.0.1:{closed.getsockname()[1]}"}
        return {
            name: _run(shlex.split(Template(line).substitute(variables)), variables)
            for name, line in steps(STEPS)
        }


def _run(words: list[str], variables: dict[str, str]) -> Any:
    match words:
        case ["cat", name]:
            return describe_text(Path(name).read_text())
        case ["settings", name]:
            return _settings(Path(name).read_text())
        case ["ls", name]:
            paths = (Path(name), *Path(name).rglob("*"))
            return {str(path): stat.filemode(path.stat().st_mode) for path in paths if path.suffix != ".whl"}
    environment = {}
    while "=" in words[0]:
        name, _, environment[name] = words.pop(0).partition("=")
    mode = words.pop(0) if words[0] in ("?", "head", "settings") else ""
    # `obj` is the umask for files that aren't private, which the entry point would pass.
    result = CliRunner().invoke(cli, words, env=environment, obj=0o022, catch_exceptions=False)
    variables |= {name: result.stdout.strip() for name, value in environment.items() if not value}
    views = {
        "": describe_text,
        "?": lambda _: None,
        "head": lambda text: describe_text(text.partition("\n")[0]),
        "settings": _settings,
    }
    return {"exit": result.exit_code, "stdout": views[mode](result.stdout)}


def _settings(text: str) -> list[str]:
    return re.findall(r"(?m)^\w+ ?=.*", text)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(observe()))
