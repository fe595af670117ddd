"""Imports point one way, and each heavy library lives in one place. The source is parsed, never imported.

`api -> service -> raft -> storage -> kv`, and `restore -> node -> raft`. `service` and `node` also use
`backup -> storage`. `PARTS` has the rules for the folders within those packages.
`server` may import everything. `cluster` starts processes and may import `raftkv`, never the other way. No
two modules of `raftkv` import each other, not even for their types.

Handlers read keys only through `api/pipeline/reader.py`, which authorizes and audits what it reads.
"""

from __future__ import annotations

import ast
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]

# The imports allowed to each part. A part is a folder or file of raftkv/, less the parts within it. So a part
# that may import "raft" needs another entry to import "raft.disk_space".
FOUNDATION = {"errors", "levels", "model", "system"}
SERVING = FOUNDATION | {
    "access",
    "api.wire",
    "backup.tiered",
    "budget",
    "config.limits",
    "kv",
    "metrics",
    "net",
    "raft",
    "service",
}
PARTS = {
    "errors": set[str](),
    "levels": set[str](),
    "model": {"errors"},
    "system": {"errors"},
    "budget": set[str](),
    "config": FOUNDATION | {"access.secret", "net.addresses"},
    "metrics": FOUNDATION,
    "net": FOUNDATION,
    "kv": FOUNDATION,
    "storage": set[str](),
    "storage.encryption": {"errors"},
    "storage.journal": FOUNDATION | {"kv", "storage.encryption"},
    "storage.snapshot": FOUNDATION
    | {"kv", "storage.encryption", "storage.journal.disk", "storage.journal.reserve"},
    "backup": FOUNDATION | {"kv", "storage.encryption", "storage.snapshot"},
    "backup.tiered": FOUNDATION | {"backup", "kv", "metrics"},
    "backup.repair": FOUNDATION
    | {"backup", "backup.tiered", "kv"}
    | {"storage.snapshot.codec", "storage.snapshot.loader", "storage.snapshot.store"},
    "raft": FOUNDATION | {"backup.status", "kv", "metrics", "storage.journal", "storage.snapshot"},
    "raft.disk_space": FOUNDATION | {"kv", "raft", "storage.journal", "storage.snapshot"},
    "node.peers": FOUNDATION | {"net", "raft"},
    "node": FOUNDATION
    | {"backup", "backup.repair", "backup.tiered", "kv", "metrics", "net", "node.peers"}
    | {"raft", "raft.disk_space", "storage.encryption", "storage.journal", "storage.snapshot"},
    "restore": FOUNDATION
    | {"backup", "backup.repair", "backup.tiered", "kv", "node", "node.peers"}
    | {"storage.encryption", "storage.snapshot"}
    | {"api.etcd.snapshot", "api.wire.parsing", "config.limits", "raft.protocol"},  # for etcd's snapshots
    "service": FOUNDATION
    | {"backup", "backup.tiered", "budget", "kv", "metrics", "raft", "raft.disk_space", "storage.snapshot"},
    "access": FOUNDATION | {"budget", "kv", "net.tls.contexts"},
    "api": set[str](),
    "api.wire": FOUNDATION | {"access", "budget", "config.limits", "kv", "service"},
    # A node that relays a request is a client of the leader.
    "api.pipeline": SERVING | {"backup", "client.responses", "client.retry", "raft.disk_space.stages"},
    "api.rest": SERVING | {"api.pipeline", "backup", "storage.snapshot"},
    "api.etcd": SERVING | {"api.pipeline"},
    "api.http": SERVING | {"api.pipeline", "api.rest"},
    "client": FOUNDATION | {"net.resolver", "net.tls"},
    "embedded": {
        "client",
        "config",
        "errors",
        "net.resolver",
        "node.peers.identity",
        "service.resources",
        "server.node",
        "server.replace_lost",
        "system",
    },
    "objects": {"client", "errors", "system"},
    "testing": {"client", "embedded"},
    "__main__": set(),
}
COMPOSITION_ROOTS = {"server"}

# The module prefixes in which each library may be imported.
LIBRARIES = {
    "pysyncobj": ("raftkv.raft.core.pysyncobj_adapter", "raftkv.objects.pysyncobj_adapter"),
    "aiohttp": ("raftkv.client", "cluster"),
    "rados": ("raftkv.backup.buckets.rados",),
    "boto3": ("raftkv.backup.buckets.s3",),
    "botocore": ("raftkv.backup.buckets.s3",),
    "hpack": ("raftkv.api.wire.http2.header_blocks", "raftkv.api.wire.http2.header_table"),
    "opentelemetry": ("raftkv.api.pipeline.telemetry.spans",),
    "requests": ("raftkv.api.pipeline.telemetry.spans",),
    "google": ("raftkv.api.etcd",),  # protobuf
    "cryptography": (
        "raftkv.access.issuers",  # for the keys that `jwt` returns
        "raftkv.net.tls",
        "raftkv.storage.encryption",
        "raftkv.node.peers.frames",
        "cluster.certificate_authority",
    ),
    "jwt": ("raftkv.access.issuers",),
    "yaml": ("cluster.formats.yaml_file", "cluster.migration.etcd_settings"),
    "tomlkit": ("cluster.formats.toml_file", "cluster.deployment.host_files"),
    "javaproperties": ("cluster.formats.properties_file",),
    "dotenv": ("cluster.formats.env_file", "cluster.migration.etcd_settings"),
    "click": ("cluster",),
    "rich": ("cluster",),
    "pickle": (),
    "cPickle": (),
    "marshal": (),
    "shelve": (),
    "dill": (),
}
VAGUE_MODULE_NAMES = {"util", "utils", "helper", "helpers", "common", "misc"}


@cache
def importing_nodes(source: str) -> list[ast.AST]:
    """Returns the nodes that may import something. Two tests need them, and parsing takes seconds."""
    calls = (ast.Call,) if "import_module" in source or "__import__" in source else ()
    kinds = (ast.Import, ast.ImportFrom, *calls)
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, kinds)]


def imports(module: str, source: str, *, package: bool = False) -> Iterator[tuple[int, str]]:
    """Finds (line, absolute dotted name) of every import, including local and literal dynamic ones.

    `from raftkv import kv` gives `raftkv.kv`: each imported name could be a module.
    """
    for node in importing_nodes(source):
        match node:
            case ast.Import(names=names):
                for alias in names:
                    yield node.lineno, alias.name
            case ast.ImportFrom(module=origin, names=names, level=level):
                parents = module.split(".")[: -(level - 1 if package else level) or None] if level else []
                base = ".".join([*parents, *([origin] if origin else [])])
                for alias in names:
                    yield node.lineno, f"{base}.{alias.name}"
            case ast.Call(
                func=ast.Name(id="__import__" | "import_module")
                | ast.Attribute(attr="__import__" | "import_module"),
                args=[ast.Constant(value=str(name)), *_],
            ):
                yield node.lineno, name


def imports_in_strings(source: str) -> Iterator[tuple[int, str]]:
    """Like `imports`, for the argument of `python -m` or `python -c`. A logger's name is no import."""
    for line, text in enumerate(source.splitlines(), 1):
        for name in re.findall(r"""(?<!getLogger\()["']((?:raftkv|cluster)(?:\.\w+)+)["']""", text):
            if (ROOT / f"{name.replace('.', '/')}.py").exists():
                yield line, name
        for program in re.findall(r"""["']((?:from [\w.]+ )?import [\w., ]+);""", text):
            yield from ((line, name) for _, name in imports("__main__", program))


def is_within(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(prefix + ".")


def violations(module: str, source: str, *, package: bool = False) -> list[str]:
    """Describes each forbidden import of a module such as `raftkv.kv.machine`."""
    problems = []
    if not VAGUE_MODULE_NAMES.isdisjoint(module.split(".")):
        problems.append(f"{module}: a thing lives where it belongs, not in a module of this name")
    part = part_of(module)
    for line, name in (*imports(module, source, package=package), *imports_in_strings(source)):
        location = f"{module}:{line} imports {name}"
        library = name.split(".")[0]
        if library in LIBRARIES and not any(is_within(module, prefix) for prefix in LIBRARIES[library]):
            problems.append(f"{location}: allowed only in {LIBRARIES[library] or 'no module'}")
        if not is_within(module, "raftkv"):
            continue
        if library == "cluster":
            problems.append(f"{location}: raftkv never imports cluster")
        if library == "raftkv" and part not in COMPOSITION_ROOTS:
            allowed = PARTS.get(part, set()) | {part or "client"}  # The package itself exports the clients.
            target = part_of(name)
            prefixes = (f"raftkv.{each}" for each in allowed)
            if target and not any(is_within(name, each) and part_of(each) == target for each in prefixes):
                problems.append(f"{location}: {part or 'raftkv'} may import only {sorted(allowed)}")
    return problems


def part_of(name: str) -> str:
    """Returns the innermost part that contains a dotted name, or "" for what raftkv/__init__.py defines."""
    parts = (part for part in PARTS.keys() | COMPOSITION_ROOTS if is_within(name, f"raftkv.{part}"))
    return max(parts, key=len, default="")


def modules() -> Iterator[tuple[str, Path]]:
    for top in ("raftkv", "cluster"):
        for path in sorted((ROOT / top).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            yield ".".join(part for part in parts if part != "__init__"), path


def test_imports_point_one_way() -> None:
    problems = [
        violation
        for name, path in modules()
        for violation in violations(name, path.read_text(), package=path.name == "__init__.py")
    ]
    assert not problems, "\n".join(problems)


def cycles(sources: Mapping[str, str]) -> set[str]:
    """Returns the modules that are on an import cycle or between two cycles."""
    dependencies: dict[str, set[str]] = {}
    for module, source in sources.items():
        names = {name for _, name in imports(module, source)}
        defining_modules = {
            name.rpartition(".")[0] for name in names
        }  # the modules that define imported names
        dependencies[module] = sources.keys() & (names | defining_modules) - {module}
    while True:
        wanted = set().union(*dependencies.values())
        inner = {
            module: dependencies[module] & dependencies.keys()
            for module in wanted & dependencies.keys()
            if dependencies[module]
        }
        if inner == dependencies:
            return set(inner)
        dependencies = inner


def test_no_import_cycles() -> None:
    """A package's `__init__` does not count: it is imported with any of its modules."""
    sources = {name: path.read_text() for name, path in modules() if path.name != "__init__.py"}
    cyclic = cycles(sources)
    assert not cyclic, f"import cycle: {sorted(cyclic)}"


def test_type_only_import_cycle_is_detected() -> None:
    types = "if TYPE_CHECKING:\n    from raftkv.raft.engine import Engine"
    sources = {
        "raftkv.raft.engine": "from raftkv.raft.health import agreement",
        "raftkv.raft.health.agreement": types,
        "raftkv.raft.core.quorum": "import math",
        "raftkv.node.raft_node": types,
    }
    assert cycles(sources) == {"raftkv.raft.engine", "raftkv.raft.health.agreement"}


def test_every_part_has_an_import_rule() -> None:
    """A new folder or file of raftkv/ needs a row above, or the import test can't see it."""
    assert [name for name, _ in modules() if name.startswith("raftkv.") and not part_of(name)] == []


def test_no_import_is_allowed_to_run_upward() -> None:
    """Neither the parts nor the packages that hold them may form a cycle, or "one way" would mean nothing."""
    parts = {part: {part_of(f"raftkv.{prefix}") for prefix in prefixes} for part, prefixes in PARTS.items()}
    graphlib.TopologicalSorter(parts).prepare()
    packages = graphlib.TopologicalSorter[str]()
    for part, imported in parts.items():
        package = part.split(".")[0]
        packages.add(package, *{each.split(".")[0] for each in imported} - {package})
    packages.prepare()


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("raftkv.kv.machine", "import raftkv.raft.core.core"),
        ("raftkv.kv.machine", "from raftkv import raft"),
        ("raftkv.kv.machine", "from ..raft import core"),
        ("raftkv.kv.machine", "from .. import service"),
        ("raftkv.kv.machine", "def late():\n    from raftkv.storage.journal.wal import Wal"),
        ("raftkv.storage.journal.wal", "from raftkv.storage.snapshot.store import Store"),
        ("raftkv.node.raft_node", "from raftkv.service.kv_service import KVService"),
        ("raftkv.service.writes.dispatch", "from raftkv.api.wire.parsing import Parser"),
        ("raftkv.api.http.app", "from raftkv.server import run"),
        ("raftkv.node.raft_node", "from raftkv.config import Config"),
        ("raftkv.node.peers.transport", "from raftkv.node.links import Links"),
        ("raftkv.raft.engine", "from raftkv.raft.disk_space import stages"),
        ("raftkv.backup.layout.store", "from raftkv.backup.repair.check import Check"),
        ("raftkv.api.rest.table", "from raftkv.backup import repair"),
        ("raftkv.api.pipeline.pipeline", "from ..rest import table"),
        ("raftkv.config", "from raftkv.api.http import app"),
        ("raftkv.__main__", "from cluster.cli import main"),
        ("raftkv", "from raftkv.kv.machine import Machine"),
        ("raftkv.server", "import cluster.local"),
        ("raftkv.storage.journal.wal", "import pysyncobj"),
        ("raftkv.raft.core.core", "import pysyncobj"),
        ("raftkv.api.http.app", "from pysyncobj import SyncObj"),
        ("raftkv.api.http.app", "from aiohttp import web"),
        ("cluster.local", "import pysyncobj.syncobj"),
        ("raftkv.peers.transport", "import aiohttp"),
        ("raftkv.service.writes.dispatch", "from aiohttp import web"),
        ("raftkv.storage.snapshot.store", "import rados"),
        ("raftkv.raft.messages", "import pickle"),
        ("raftkv.raft.messages", "from pickle import loads"),
        ("raftkv.raft.messages", "import importlib\nimportlib.import_module('pickle')"),
        ("raftkv.raft.messages", "__import__('pickle')"),
        ("raftkv.node.auto_restore", "PROGRAM = 'from raftkv.__main__ import main; main()'"),
        ("raftkv.node.auto_restore", "run(python, '-m', 'raftkv.restore.auto_restore')"),
        ("raftkv.node.drill_schedule", "run(python, '-m', 'cluster.backups.drill')"),
        ("raftkv.api.http.utils", ""),
        ("raftkv.common.text", ""),
    ],
)
def test_a_planted_violation_is_found(module: str, source: str) -> None:
    assert violations(module, source)


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("raftkv.kv.machine", "from raftkv.model import Item\nfrom . import command\nimport struct"),
        ("raftkv.raft.core.pysyncobj_adapter", "import pysyncobj\nfrom ...storage.journal.wal import Wal"),
        (
            "raftkv.api.http.app",
            "import msgspec\nfrom raftkv.service.kv_service import KVService",
        ),
        ("raftkv.server", "from raftkv.config import Config\nfrom raftkv.api.http import app"),
        ("raftkv.backup.buckets.rados", "import rados"),
        ("raftkv.node.drill_schedule", "run(python, '-m', 'raftkv.node.drill')"),
        (
            "raftkv.kv.machine",
            "getLogger('raftkv.service.capacity'), open('cluster.json'), 'import a file first'",
        ),
        ("cluster.cli", "from raftkv.client import Client\nimport click"),
        ("raftkv.client", "import aiohttp\nimport raftkv"),
        ("raftkv.config", "from raftkv.config import limits\nfrom raftkv.config.limits import Limits"),
    ],
)
def test_allowed_imports_pass(module: str, source: str) -> None:
    assert violations(module, source) == []


def test_relative_imports_of_a_package_start_at_the_package() -> None:
    assert violations("raftkv.kv", "from ..raft import core", package=True)
    assert violations("raftkv.kv", "from . import command", package=True) == []


# These files run the tests of other files again: over another protocol, or with a guard removed.
REPEATING_TESTS = {"test_http2.py", "test_http_repeated_over_tls.py", "test_guards.py"}


def test_tests_share_code_only_through_support_modules() -> None:
    importers = {
        path.name
        for path in (ROOT / "tests").rglob("*.py")
        for _, name in imports("tests", path.read_text())
        if re.match(r"tests\..*\btest_", name)
    }
    assert importers == REPEATING_TESTS


HANDLERS = (
    "raftkv.api.rest",
    "raftkv.api.etcd.services",
    "raftkv.api.etcd.transport",
    "raftkv.api.etcd.conversions",
)
# The routes of these functions need an operator or a cluster administrator.
ADMINISTRATIVE = {
    "raftkv.api.etcd.services.maintenance": {"save_snapshot", "_hash"},
    "raftkv.api.rest.admin.quotas": {"_uncharged_leases"},
}
# What a handler may use of each object that leads to keys. Anything new is forbidden until it is listed.
WITHOUT_KEYS = {
    "service": "admission capacity change_membership check_leads check_ready consensus exports has_peer_tls "
    "holds lacks_token leadership leads leases list_bytes_max machine extend_history_retention name "
    "read_barrier resolver resolving retiring stored_values transfer_leadership values watches write writes",
    "service.exports": "check_count slot",
    "service.watches": "closing leave reached resume",
    "machine": "applied_index bytes has_legacy_rules history keys leases objects quotas revision tokens",
    "machine.history": "compacted_to floor gaps is_whole isolates position_for was_rolled_back window",
    "machine.leases": "charged noted",
}
# The functions outside of a handler's module to which it may pass such an object. None returns a key.
RECEIVERS = {
    "service": "WatchStart WatchStream alarms header header_field member_id reserve wait_until_current "
    "accepts_uploads",
    "service.watches": "follow",
    "machine": "check_after check_has_history check_readable check_started compacted_revision is_retained "
    "in_machine is_starting may_be_overtaken usage_by_client values_status",
}


def guarded_object(node: ast.AST) -> str | None:
    """Returns the row of `WITHOUT_KEYS` that an expression stands for, if any."""
    match node:
        case ast.Await(value=ast.Call(func=function)):
            return "machine" if re.search(r"\b(leader|linearizable)_read\b", ast.unparse(function)) else None
        case ast.Name(id="history"):
            return "machine.history"
        case ast.Name(id="watches"):
            return "service.watches"
        case ast.Name(id=name) | ast.Attribute(attr=name) if name.lstrip("_") in WITHOUT_KEYS:
            return name.lstrip("_")
        case ast.Attribute(value=owner, attr=name) if f"{guarded_object(owner)}.{name}" in WITHOUT_KEYS:
            return f"{guarded_object(owner)}.{name}"
    return None


def unchecked_accesses(module: str, source: str) -> list[str]:
    """Describes each use of the state that bypasses the reader. An object is recognized by its name, so it
    must keep that name when it is assigned or passed on."""
    tree = ast.parse(source)
    tree.body = [
        each for each in tree.body if getattr(each, "name", "") not in ADMINISTRATIVE.get(module, ())
    ]
    parents = {child: parent for parent in ast.walk(tree) for child in ast.iter_child_nodes(parent)}
    parameters = {
        each.name: {part.arg for part in ast.walk(each) if isinstance(part, ast.arg)}
        for each in parents
        if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    }

    def is_allowed(node: ast.AST, kind: str) -> bool:
        match parent := parents[node]:
            case ast.Attribute(attr=name):
                return name in WITHOUT_KEYS[kind].split()
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
                keeps_name = kind.rpartition(".")[2] in parameters.get(name, ())
                return keeps_name or name in RECEIVERS.get(kind, "").split()
            case ast.Assign(targets=[target]):
                return guarded_object(target) == kind
            case ast.Tuple(elts=values) if isinstance(assignment := parents[parent], ast.Assign):
                targets = getattr(assignment.targets[0], "elts", None)
                return targets is not None and guarded_object(targets[values.index(node)]) == kind
        return isinstance(parent, ast.Expr | ast.If)

    return [
        f"{module}:{node.lineno} bypasses the reader: {ast.unparse(parents[node])[:80]}"
        for node in parents
        if not isinstance(getattr(node, "ctx", None), ast.Store)
        and (kind := guarded_object(node))
        and not is_allowed(node, kind)
    ]


def test_handlers_read_keys_only_through_the_reader() -> None:
    problems = [
        problem
        for name, path in modules()
        # The table of handlers has no code, and there `history` is a module.
        if name.startswith(HANDLERS) and name != "raftkv.api.rest.table"
        for problem in unchecked_accesses(name, path.read_text())
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    "source",
    [
        "request.service.machine.lookup(key)",
        "request.pipeline.service.consensus.machine.items",
        "view.machine.get(key)",
        "state = request.service.machine",
        "state, caller = service.machine, request.caller",
        "(await leader_read(request)).leases.get(lease)",
        "claims(request.service.machine, prefix)",
        "claims(machine=service.machine)",
        "scan(lambda: service.machine, start, end)",
        "def peek(state): ...\npeek(service.machine)",
        "history = machine.history\nhistory.after(1)",
        "self._service.queries.lookup(key, deadline)",
        "service.lock_queues.claim(prefix)",
        "service.watches.changed(ranges, 1)",
        "service.exports.image(prefix)",
        "acquire(request.service, wanted, client)",
        "def _hash(): service.machine.items",
    ],
)
def test_a_planted_access_to_keys_is_found(source: str) -> None:
    assert unchecked_accesses("raftkv.api.rest.keyspace.keys", source)


@pytest.mark.slow
def test_a_node_starts_without_its_client() -> None:
    """Importing aiohttp took a quarter of the startup time."""
    code = "import sys, raftkv.server.main; print('aiohttp' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout == b"False\n"
