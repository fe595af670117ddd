"""Answers guesses: the commands and options that users of etcdctl or Consul try, and that raftkv lacks.

A guess runs our command only if that takes the same arguments and has the same meaning. Any other guess is
answered with the command to use, since running something merely similar could delete or overwrite data.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

# The command that runs, by the words that were typed after `raftkv`.
SYNONYMS = {
    "delete": "kv del",
    "kv delete": "kv del",
    "kv watch": "watch",
    "health": "cluster health",
    "endpoint health": "cluster health",
    "endpoint status": "status",
    "cluster status": "status",
    "info": "status",
    "members": "member list",
    "member ls": "member list",
    "cluster members": "member list",
    "lease revoke": "lease end",
    "lease timetolive": "lease list",
    "lease ls": "lease list",
    "snapshot ls": "snapshot list",
    "snapshot restore": "backup restore",
    "backup ls": "backup status",
    "token ls": "token list",
    "role ls": "role list",
    "queue ls": "queue list",
}

_BACK_UP = "Use `raftkv backup create DIRECTORY`, or `raftkv snapshot create` to keep it in the cluster."
_TOKENS = "Clients sign in with tokens: see `raftkv token --help` and `raftkv role --help`."
_TRANSFER = "Use `raftkv member transfer-leader --to NAME`."
_REMOVE = "Use `raftkv member remove NAME`."
_GRANTS = "`raftkv role set NAME --read PREFIX --write PREFIX` defines a role with all its grants."
_ALARMS = "`raftkv status` shows the alarms. Each one clears when its cause is gone."
_RENEW = "`raftkv init --renew` renews the certificates of a cluster that `raftkv init` has set up."
_COMPACTS = "Nodes discard old history and free its space by themselves."

# What the error says, by the words that were typed. Nothing runs.
ADVICE = {
    "help": "Use `raftkv --help`, or `raftkv COMMAND --help`.",
    "version": "Use `raftkv --version`. `raftkv status -o json` has the versions of the nodes.",
    "snapshot save": _BACK_UP,
    "backup save": _BACK_UP,
    "snapshot status": "Use `raftkv snapshot inspect ID`, or `raftkv backup verify ID`.",
    "backup inspect": "Use `raftkv backup status`, or `raftkv snapshot inspect ID`.",
    "backup prune": "Backups expire by --backup-window. `raftkv snapshot prune` deletes them sooner.",
    "endpoint": "Use `raftkv status`, or `raftkv cluster health`.",
    "alarm": _ALARMS,
    "check": "`raftkv doctor` checks the cluster, and `raftkv top` shows its rates and latencies.",
    "monitor": "`raftkv top` shows the nodes' activity. Each node writes its log to stderr.",
    "compact": _COMPACTS,
    "compaction": _COMPACTS,
    "defrag": _COMPACTS,
    "move-leader": _TRANSFER,
    "operator": "See `raftkv member --help`: `member list` shows the peers.",
    "join": "Use `raftkv member add`.",
    "leave": _REMOVE,
    "force-leave": _REMOVE,
    "member rm": _REMOVE,
    "member delete": _REMOVE,
    "member update": "`raftkv member replace` gives a member other addresses.",
    "lease keep-alive": "`raftkv lease keep ID` renews a lease once.",
    "lease renew": "Use `raftkv lease keep ID`.",
    "session": "A session is a lease: see `raftkv lease --help`.",
    "auth": _TOKENS,
    "user": _TOKENS,
    "acl": _TOKENS,
    "login": "`raftkv context add` remembers a cluster's endpoints and your token file.",
    "role add": _GRANTS,
    "role create": _GRANTS,
    "role grant-permission": _GRANTS,
    "role revoke-permission": _GRANTS,
    "role get": "Use `raftkv role list`.",
    "token delete": "Use `raftkv token revoke ID`.",
    "make-mirror": "`raftkv kv import --from-etcd URL` copies a cluster and follows it.",
    "agent": "`raftkv up` runs a cluster on this machine, and `raftkv serve` runs one node.",
    "start": "`raftkv up` runs a cluster on this machine, and `raftkv serve` runs one node.",
    "upgrade": "`raftkv init --upgrade WHEEL` upgrades a cluster that `raftkv init` has set up.",
    "certs renew": _RENEW,
    "certs rotate": _RENEW,
    "validate": "Use `raftkv serve --check`.",
    "tls": "`raftkv init` generates certificates for production, and `raftkv certs dev` for development.",
}

# By the name of an option without its dashes, since Consul writes one dash and etcdctl two.
OPTION_ADVICE = {
    "prefix": "--prefix takes the prefix as its value, in place of KEY: --prefix app/",
    "recurse": "Use --prefix PREFIX in place of KEY.",
    "keys": "Use `raftkv kv list PREFIX --keys-only`.",
    "keys-only": "Use `raftkv kv list PREFIX --keys-only`.",
    "from-key": "Use `raftkv kv list --start KEY`.",
    "print-value-only": "`raftkv kv get KEY` prints only the value.",
    "rev": "Use `raftkv kv get --revision N`, or `raftkv watch --after N`.",
    "consistency": "Reads are linearizable, unless you pass --stale.",
    "detailed": "Use -o json.",
    "w": "Use -o json or -o table.",
    "write-out": "Use -o json or -o table.",
    "acquire": "Use `raftkv lock NAME -- COMMAND`.",
    "flags": "A key has no flags, but it has a --content-type.",
    "cas": "Use --if-revision N.",
    "modify-index": "Use --if-revision N.",
    "http-addr": "Use --endpoints URL.",
    "endpoint": "Use --endpoints URL.",
    "cacert": "Use --ca-file FILE.",
    "cert": "Use --cert-file FILE.",
    "key": "Use --key-file FILE.",
    "token": "Use --token-file FILE or RAFTKV_TOKEN, because other users can read a command line.",
    "user": "Use --token-file FILE or RAFTKV_TOKEN.",
    "command-timeout": "Use --timeout DURATION.",
    "peer-urls": "Use --peer HOST:PORT and --client-url URL.",
}


def nearest(group: Sequence[str], name: str, commands: Collection[str]) -> str:
    """Returns advice for an unknown command: the nearest name if it looks like a typo, or else all names."""
    from difflib import get_close_matches  # Every command loads this module, but only a typo gets here.

    path = " ".join(("raftkv", *group))
    if matches := get_close_matches(name, commands, n=1, cutoff=0.75):
        return f"Did you mean `{path} {matches[0]}`?"
    return f"The commands of `{path}` are: {', '.join(commands)}."


def option_advice(option: str, arguments: Sequence[str], known: Collection[str]) -> str | None:
    """Returns advice for an option that click rejected. `known` has the options of the command.

    Click reads `-recurse` as `-r -e -c …` and reports `-r`, so the whole word is looked up in `arguments`.
    """
    word = _word_with(option, arguments)
    if re.match(r"-[\d.]", word):  # a negative number
        return f"Put -- before an argument that begins with a dash: -- {word}"
    if not word.startswith("--") and f"-{word}" in known:
        return f"Write it with two dashes: -{word}"
    return OPTION_ADVICE.get(word.lstrip("-"))


def _word_with(option: str, arguments: Sequence[str]) -> str:
    """Returns the argument that begins with the option, or else one with a single dash that contains it."""
    words = [argument.partition("=")[0] for argument in arguments]
    for word in words:
        if word.startswith(option):
            return word
    return next((word for word in words if re.match(f"-[a-z].*{re.escape(option[1:])}", word)), option)
