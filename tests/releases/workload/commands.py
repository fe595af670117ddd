"""The command line, as a script sees it: exit codes, standard output, and the files that it writes.

`python -m tests.releases.workload.commands FILE TABLE` runs steps in the current directory, against the nodes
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
from tests.releases.workload.observing import align_revision, describe_text, steps, wait_for_upload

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
    "failing.json": '{"compare": [{"key": "c/a", "target": "version", "op": "==", "value": 99}]}',
    "editor": '#!/bin/sh\necho edited > "$1"\n',
    "node.toml": 'name = "n1"\ndata_dir = "data"\nmember = ["n1=127.0.0.1:1,http://127.0.0.1:2"]\n',
    "typo.toml": 'nmae = "n1"\n',
}
# "cat" and "ls" show files. "NAME=" remembers the output, and variables in front go into the environment.
# After "?", the output is for people, and only the exit code counts. After "head" only the first line counts,
# and after "settings" only the assignments, in any order. $CLOSED is a port that refuses connections,
# and $MUTE one that accepts them and never responds.
STEPS = r"""
kv del --prefix p/ -o json --yes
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
kv ttl c/a
kv ttl c/none
kv cp c/a copies/a -o json
kv cp c/n copies/a
kv mv copies/a copies/b
kv cp --prefix c/ copies/all/ --dry-run
kv cp --prefix c/ copies/all/
kv mv --prefix copies/all/ copies/moved/ -o json
kv revert --prefix copies/ --to-revision 1 --dry-run
kv del --prefix copies/ -o json --yes
kv txn txn.json
kv txn bad.json
kv list
kv list c/ --keys-only
kv list --start c/b --end c/o --limit 2 -o json
kv list c/ --no-trunc
kv list none/
kv list c/ -o name
kv list c/ -o name --null
kv list c/ -z
kv tree
kv tree c/ --depth 1
kv list --prefix c/ --stale --keys-only -o json
kv get c/a --stale --min-revision 1
kv get c/a --revision 99999
kv cas c/n 7 --revision 1
kv diff c/none v
kv diff c/n --revision 2
kv put c/ttl v --ttl 1d
kv touch c/ttl --ttl 2d -o json
kv put c/ttl v
kv touch c/none --ttl 1d
kv put c/a no --lease 7abcdef012345678
kv put c/a no --lock job
RAFTKV_LOCK_TOKEN=1 kv put c/a no --lock job
kv txn failing.json
EDITOR=./editor VISUAL=./editor ? kv edit c/ttl
EDITOR=false VISUAL=false ? kv edit c/ttl
kv get c/ttl
kv del c/ttl -o json
kv del c/new
kv del c/new
kv del c/a --if-revision 1
kv del
watch c/a --initial --count 1
watch --prefix c/ --initial --count 2 -o json
watch c/b --initial --count 1 --no-trunc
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
? kv export --prefix c/ --file out.ndjson
kv import out.ndjson --prefix f/copy/ -o json
kv import keys --prefix f/dir/ -o json
kv import in.env --prefix f/env/ --strict --dry-run -o json
? kv import missing.json
kv put f/env/STALE old
kv import in.env --prefix f/env/ --prune --dry-run --exit-code --yes
kv import in.env --prefix f/env/ --prune -o json --yes
kv del --prefix f/ -o json --yes

LEASE= lease grant 86400
kv put c/leased v --lease $LEASE -o json
lease list $LEASE -o json
lease end $LEASE --yes
lease keep $LEASE
lease list $LEASE
lease grant never
lease end $LEASE --yes
lock job --ttl 600 -- sh -c 'env | grep ^RAFTKV_LOCK | sort > lock.out; exit 7'
cat lock.out
lock job -- no-such-program
lock job --ttl 600 -- sh -c 'kill -TERM $$$$'
lock job --ttl 600 -- sh -c 'kill -KILL $$$$'
lock job --ttl 600 -- ./in.json
lock held --wait 0 -- true
head locks
elect held me --wait 0 -- true
elect held --show
elect db me --ttl 600 -- sh -c 'env | grep "^RAFTKV_\(LOCK\|ELEC\|LEAD\)" | sort > elect.out; exit 9'
cat elect.out
elect db me --ttl 600 -- sh -c 'kill -TERM $$$$'
elect db me --ttl 600 -- true
elect db --show
align
queue put mail one
queue put mail two
queue work mail --count 1 --ttl 600 -- sh -c '(cat; echo; env | grep ^RAFTKV_JOB | sort) > job.out'
cat job.out
queue list mail
queue list mail -o json
queue delete mail 2 --yes
queue retry mail 9
queue delete mail 9 --yes
queue put mail three
queue work mail --count 1 --ttl 600 --attempts 1 -- sh -c 'exit 3'
queue list mail --state dead -o json
queue retry mail --all
queue list mail
queue put post one --idempotency-key command-job
queue put post one --idempotency-key command-job
queue work post --count 1 --ttl 600 --drain 1m -- true
queue put post later --delay 1d
queue delete post 2 --yes
align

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
token revoke 0123456789abcdef --yes
role delete none --yes
role set ops --operator --admin c/ -o json
role delete ops --yes
token create named --admin c/ --write w/ --rate 5 --issuer i --subject other -o json
token create none --role none
token hand-over nobody named
kv get c/a --token-file missing

context add other --endpoints http://127.0.0.1:1
context list
context list -o json
context use other
context list
kv get c/a --context none
context remove other
context use other
head member list
head token list
quota set c/ --bytes 1MiB --keys 1
kv put c/beyond no
quota list
quota set c/ --keys 1000 --keep-others -o json
quota list -o json
quota delete c/
quota delete c/
usage c/ --only prefixes
usage c/ --only prefixes -o json
kv history c/a
kv history c/a -o json
head lease list
member remove n9 --yes
member promote n9
member demote n3 --dry-run -o json
member add n4 --peer $CLOSED --client-url http://$CLOSED --dry-run -o json
member add n2 --peer $CLOSED --client-url http://$CLOSED
member remove n3 --dry-run -o json --yes
? member replace n3 --by n4 --peer $CLOSED --client-url http://$CLOSED --dry-run
member replace n9 --by n4 --peer $CLOSED --client-url http://$CLOSED --dry-run
member transfer-leader --to n9
? member transfer-leader --from n2
? member reconcile
? status
? top --once --interval 0.2
? debug bundle --file bundle.tar.gz
? debug bundle --file none.tar.gz --endpoints $CLOSED --timeout 0.1
ls bundle.tar.gz
? doctor --snapshots $STORE
? doctor --endpoints $CLOSED
? snapshot create
upload
? backup verify latest --from $STORE
backup export c/a --from $STORE
head snapshot list
? backup revert c/a --to-revision 99999 --from $STORE --yes
snapshot inspect missing
? backup verify latest
? backup verify missing --from $STORE
? backup download latest downloaded
? backup download missing nowhere --from $STORE
? backup create
upload
? backup changes c/a --from $STORE
? backup changes c/none --from $STORE
? backup diff --from never --store $STORE
backup export --prefix i/ --from $STORE
backup export c/none --from $STORE
? backup pin missing --reason test --from $STORE
? backup unpin missing --from $STORE
? snapshot prune --keep 9 --from $STORE --yes
? backup new-key
? backup create-store --store file://$PWD/new --store-id 0123456789abcdef0123456789abcdef
? backup create-store --store $STORE --store-id 0123456789abcdef0123456789abcdef
? backup rekey --store file://$PWD/empty
? backup accept-loss --store file://$PWD/empty --yes
? backup remove-cluster none --store file://$PWD/empty --yes
? backup drill --from file://$PWD/empty
? backup restore --from file://$PWD/empty --data-dir nothing --nodes 1
? cluster recover --from missing --data-dir recovered
? cluster abandon 0123456789abcdef0123456789abcdef --data-dir missing
# Without kubectl, this cannot reach the user's own Kubernetes cluster.
PATH=$PWD/missing ? kubernetes recover none
? up --nodes 0
? down
? backup restore --from $STORE --data-dir restored --nodes 1
? backup restore --from $STORE --data-dir restored --nodes 1
? backup status --from file://$PWD/no-store
journal verify missing
? journal inspect missing
? journal inspect restored/n1
? journal verify restored/n1
? certs dev --out certs --member n1
ls certs
? cluster health --endpoints $CLOSED --timeout 0.1
? status --endpoints $CLOSED --timeout 0.1
kv put c/a no --endpoints $CLOSED --timeout 0.1
kv put c/a no --endpoints $MUTE --timeout 2
kv get c/a --endpoints $MUTE --timeout 0.1
? probe readyz --address $NODE
? probe livez --address $CLOSED
? completion bash
unknown

RAFTKV_SECRET=0123456789abcdef0123 ? serve --check --config node.toml
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_CONFIG=node.toml ? serve --check --history-bytes-max 1GiB
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_ROUTE=no ? serve --check --config node.toml
RAFTKV_SECRET=0123456789abcdef0123 RAFTKV_ROUTE=no ? serve --check --config node.toml --route redirect
RAFTKV_SECRET=0123456789abcdef0123 ? serve --check --config node.toml --snapshots $STORE --auto-restore
serve --check --config node.toml
serve --check --config typo.toml
? init 127.0.0.1 --dir hosts
ls hosts
settings hosts/n1/raftkv.toml
settings hosts/n1/raftkv.service
settings etcd-config -- --name n1 --listen-client-urls http://127.0.0.1:2379 --quota-backend-bytes 1073741824
etcd-config -- --name n1 --unknown-flag
? etcd-config -- --name n1 --cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA
kv del --all --yes
kv del --all --yes -o json
# This counts bytes, so it comes when no lock is left, whose key has a random length.
kv put c/a one
cluster values -o json
"""
LEADERLESS = """
kv get later --timeout 0.2
kv get later --stale
kv list --timeout 0.2
? status --timeout 1
? member list --timeout 1
? cluster health --timeout 1
cluster health --quiet --timeout 1
? probe livez --address $NODE
"""


def observe(table: str) -> dict[str, Any]:
    for name, text in FILES.items():
        Path(name).write_text(text)
    Path("editor").chmod(0o700)
    with socket.socket() as closed, socket.create_server(("127.0.0.1", 0)) as mute:
        closed.bind(("127.0.0.1", 0))
        addresses = {"CLOSED": closed.getsockname(), "MUTE": mute.getsockname()}
        variables = {**os.environ, "PWD": os.getcwd()}
        variables |= {name: f"{host}:{port}" for name, (host, port) in addresses.items()}
        return {
            name: _run(shlex.split(Template(line).substitute(variables)), variables)
            for name, line in steps(table)
        }


def _run(words: list[str], variables: dict[str, str]) -> Any:
    if words == ["align"]:
        return align_revision()
    if words == ["upload"]:
        return wait_for_upload()
    match words:
        case ["cat" | "ls" | "settings", name] if not Path(name).exists():
            return "missing"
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
    Path(sys.argv[1]).write_text(json.dumps(observe(globals()[sys.argv[2]])))
