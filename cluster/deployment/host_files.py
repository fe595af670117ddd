"""The text of a host's files: its `raftkv.toml`, its systemd unit and its scripts.

The administrator edits `raftkv.toml`, so a change touches only its own keys, and keeps all others and the
comments. Functions that take its text raise ValueError if it is not TOML.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping
from importlib.resources import files
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

import tomlkit

from cluster.deployment.plan import DeploymentPlan
from raftkv.config import NONE, unless_none
from raftkv.model import Member

TOKEN_HASH_FILE = "bootstrap-token-hash"
# Release 0.2.0 gave each initial member the token itself, instead of its hash.
TOKEN_FILE = "bootstrap-token"

SCRIPTS = ("on-host.sh", "install.sh")
PLACEMENT = ("zone", "leader_priority")  # the settings that describe one host


def for_initial_member(plan: DeploymentPlan, name: str) -> str:
    """Returns the settings of a member that forms the cluster, as opposed to one that joins it later."""
    url = plan.snapshots
    store = "" if url is None else f"\nsnapshots = {json.dumps(url, ensure_ascii=False)}\n"
    api, raft = _listeners(plan, name)
    return f"""\
# `raftkv serve --help` lists all settings. After a change, run install.sh again.
name = "{name}"
data_dir = "/var/lib/raftkv"
api = "{api}"
raft = "{raft}"
member = {_array(map(_entry, plan.members))}
bootstrap_token_file = "/etc/raftkv/{TOKEN_HASH_FILE}"

# Recommended in production: a daily restore drill, which requires a backup store.
# drill_interval = "24h"

auth = "tokens"
secret_file = "/etc/raftkv/secret"
tls_cert = "/etc/raftkv/node.pem"
tls_key = "/etc/raftkv/node.key"
tls_ca = "/etc/raftkv/ca.pem"
peer_tls_cert = "/etc/raftkv/node.pem"
peer_tls_key = "/etc/raftkv/node.key"
peer_tls_ca = "/etc/raftkv/ca.pem"
{store}"""


def for_joiner(model: str, plan: DeploymentPlan, name: str) -> str:
    """Returns the raftkv.toml of a joining member. `model` is the text of an existing member's file."""
    document = tomlkit.parse(model)
    document["name"] = name
    document["api"], document["raft"] = _listeners(plan, name)
    # `join` prevents an empty bootstrap, but also an automatic restore, which needs every member.
    document["join"] = not document.get("auto_restore", False)
    for key in PLACEMENT:
        # A plain value applies only to the model's host. A list of NAME=VALUE is valid on every host.
        if "=" not in str(document.get(key, "")):
            document.pop(key, None)
    return document.as_string()


def with_settings(text: str, settings: Mapping[str, object]) -> str:
    document = tomlkit.parse(text)
    document.update(settings)
    return document.as_string()


def with_mirror_promoted(text: str) -> str:
    """Makes the mirror, if there is one, the primary backup store."""
    document = tomlkit.parse(text)
    if mirror := unless_none(document.get("mirror")):
        document["snapshots"], document["mirror"] = str(mirror), NONE
    return document.as_string()


def with_members(text: str, plan: DeploymentPlan, moved: str | None) -> str:
    """Lists exactly the plan's members.

    Existing entries stay, because the administrator may have edited their addresses. Only the entry of the
    member `moved`, whose host may have changed, is written anew.
    """
    document = tomlkit.parse(text)
    listed = [str(entry) for entry in document.get("member", ())]
    by_name = {entry.partition("=")[0]: entry for entry in listed}
    kept = {name: entry for name, entry in by_name.items() if name != moved}
    entries = [kept.get(member.name) or _entry(member) for member in plan.members]
    if entries != listed:
        document["member"] = tomlkit.value(_array(entries))
    return document.as_string()


def without_token(text: str) -> str:
    """Removes the setting for TOKEN_FILE. It stays if `replace_lost` is set, because a node that has lost its
    disk then uses the token to rejoin the cluster."""
    document = tomlkit.parse(text)
    has_token = document.get("bootstrap_token_file") == f"/etc/raftkv/{TOKEN_FILE}"
    if has_token and not document.get("replace_lost"):
        del document["bootstrap_token_file"]
    return document.as_string()


def has_auto_restore(text: str) -> bool:
    return bool(tomlkit.parse(text).get("auto_restore"))


def _listeners(plan: DeploymentPlan, name: str) -> tuple[str, str]:
    """Returns the addresses that the node binds for the API and for Raft."""
    # The node listens on every address, because Debian resolves a machine's own name to 127.0.1.1, and a
    # cloud machine doesn't have its public address.
    address = "[::]" if ":" in plan.hosts[name] else "0.0.0.0"
    return f"{address}:{plan.port}", f"{address}:{plan.raft_port}"


def _entry(member: Member) -> str:
    return f"{member.name}={member.peer},{member.client_url}"


def _array(entries: Iterable[str]) -> str:
    return "[\n" + "".join(f"    {json.dumps(entry)},\n" for entry in entries) + "]"


def check_store(url: str) -> None:
    """Raises ValueError for a directory that the sandbox of the systemd unit hides, or replaces with a
    temporary one."""
    parts = urlsplit(url)
    for hidden in ("/home", "/root", "/run/user", "/tmp", "/var/tmp"):
        if parts.scheme == "file" and PurePosixPath(unquote(parts.path)).is_relative_to(hidden):
            raise ValueError(f"the service can't see {hidden}; mount the shared directory below /mnt or /srv")


def unit() -> str:
    return _read("raftkv.service")


def scripts(name: str, host: str) -> dict[str, str]:
    """Returns the text of a host's scripts, by file name."""
    texts = {file: _read(file).replace("@SERVICE@\n", _read("service.sh")) for file in SCRIPTS}
    return {
        file: text.replace("@NAME@", shlex.quote(name)).replace("@HOST@", shlex.quote(host))
        for file, text in texts.items()
    }


def _read(file: str) -> str:
    return (files(__package__) / file).read_text()
