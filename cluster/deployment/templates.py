"""The text of a host's configuration file, systemd unit and install script."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

from raftkv.model import Member


def configuration(
    name: str, host: str, port: int, members: Sequence[Member], snapshots: str | None, *, joins: bool
) -> str:
    # The node listens on every address, because Debian resolves a machine's own name to 127.0.1.1, and a
    # cloud machine doesn't have its public address.
    listen = "[::]" if ":" in host else "0.0.0.0"
    entries = "".join(f'    "{member.name}={member.peer},{member.client_url}",\n' for member in members)
    origin = "join = true" if joins else 'bootstrap_token_file = "/etc/raftkv/bootstrap-token"'
    store = "" if snapshots is None else f"\nsnapshots = {json.dumps(snapshots, ensure_ascii=False)}\n"
    return f"""\
# `raftkv serve --help` lists all settings. After a change, run install.sh again.
name = "{name}"
data_dir = "/var/lib/raftkv"
api = "{listen}:{port}"
raft = "{listen}:{port + 1}"
member = [
{entries}]
{origin}

auth = "tokens"
secret_file = "/etc/raftkv/secret"
tls_cert = "/etc/raftkv/node.pem"
tls_key = "/etc/raftkv/node.key"
tls_ca = "/etc/raftkv/ca.pem"
peer_tls_cert = "/etc/raftkv/node.pem"
peer_tls_key = "/etc/raftkv/node.key"
peer_tls_ca = "/etc/raftkv/ca.pem"
{store}"""


def check_store(url: str) -> None:
    """Raises ValueError for a directory that the unit's sandbox hides, or replaces with a temporary one."""
    directory = _store_directory(url)
    for hidden in ("/home", "/root", "/run/user", "/tmp", "/var/tmp"):
        if directory is not None and directory.is_relative_to(hidden):
            raise ValueError(f"the service can't see {hidden}; mount the shared directory below /mnt or /srv")


def _store_directory(url: str | None) -> PurePosixPath | None:
    parts = urlsplit(url or "")
    return PurePosixPath(unquote(parts.path)) if parts.scheme == "file" else None


def unit(snapshots: str | None) -> str:
    mounts = writable = ""
    if (directory := _store_directory(snapshots)) is not None:
        # The leading "-" and the lack of RequiresMountsFor= let a node start while its store is down.
        path = json.dumps(f"-{directory}", ensure_ascii=False).replace("%", "%%")
        mounts, writable = " remote-fs.target", f"ReadWritePaths={path}\n"
    return f"""\
[Unit]
Description=raftkv, a replicated key-value store
Wants=network-online.target
After=network-online.target{mounts}

[Service]
# The node reports that it is ready once it can serve requests, which takes a quorum. Until then,
# `systemctl status raftkv` shows what it is waiting for.
Type=notify
TimeoutStartSec=infinity
ExecStart=raftkv serve --config /etc/raftkv/raftkv.toml
ExecReload=kill -HUP $MAINPID
KillMode=mixed
Restart=on-failure
RestartSec=2
# A restart fixes neither damaged data (exit code 1) nor a wrong setting (2).
RestartPreventExitStatus=1 2
LimitNOFILE=65536

User=raftkv
Group=raftkv
UMask=0077
StateDirectory=raftkv
StateDirectoryMode=0700
LogsDirectory=raftkv
LogsDirectoryMode=0700
{writable}
CapabilityBoundingSet=
LockPersonality=yes
NoNewPrivileges=yes
PrivateDevices=yes
PrivateTmp=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHome=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
ProtectSystem=strict
RemoveIPC=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service

[Install]
WantedBy=multi-user.target
"""


def install_script(host: str) -> str:
    return _INSTALL_SCRIPT.replace("@HOST@", shlex.quote(host))


_INSTALL_SCRIPT = r"""#!/bin/sh
# Installs this folder on its host over SSH, checks the settings there, and starts or restarts the node.
#
#   install.sh [--ssh USER@HOST | --local] [--restore NEW_CLUSTER_ID [OPTIONS OF raftkv restore]]
#
#   --ssh       connect to this destination instead of the member's host
#   --local     install on this machine
#   --restore   first restore the backup into the empty data directory
set -eu

here=$(cd -- "$(dirname -- "$0")" && pwd)
destination=@HOST@
config=/etc/raftkv/raftkv.toml

fail() { echo "install.sh: $*" >&2; exit 2; }

case ${1:-} in
    --ssh) destination=${2:?--ssh needs USER@HOST}; shift 2 ;;
    --local) destination=; shift ;;
esac
case ${1:-} in
    "") ;;
    --restore)
        [ $# -ge 2 ] || fail "--restore needs a new cluster id, the same on every host: openssl rand -hex 16"
        ! grep -q '^join *= *true' "$here/raftkv.toml" ||
            fail "this member was added later. Restore the founding members, then add it again"
        ;;
    *) fail "usage: install.sh [--ssh USER@HOST | --local] [--restore NEW_CLUSTER_ID [OPTIONS]]" ;;
esac

if [ -n "$destination" ]; then
    arguments=
    for argument in "$@"; do
        arguments="$arguments '$(printf %s "$argument" | sed "s/'/'\\\\''/g")'"
    done
    # Two connections, so that the second one has a terminal on which sudo can ask for a password.
    unpack='d=$(mktemp -d) && tar -C "$d" -xof - && echo "$d"'
    copy=$(cd "$here" && tar -cf - -- * | ssh -- "$destination" "$unpack")
    copy=$(printf '%s\n' "$copy" | tail -n 1)
    terminal=-T
    [ ! -t 0 ] || terminal=-t
    exec ssh "$terminal" -- "$destination" \
        "trap \"rm -rf '$copy'\" EXIT; sh '$copy/install.sh' --local $arguments"
fi

[ "$(id -u)" = 0 ] || exec sudo sh "$here/install.sh" --local "$@"
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin # where systemd looks for raftkv
cd /
command -v raftkv >/dev/null || fail "install raftkv in /usr/local/bin on $(uname -n) first"

# The same user id on every host lets the members share a backup directory. With /etc/raftkv as the home
# directory, S3 credentials belong in /etc/raftkv/.aws/credentials.
add_user() {
    useradd --system --user-group --no-create-home --home-dir /etc/raftkv --shell /bin/false "$@" raftkv
}
id raftkv >/dev/null 2>&1 || add_user --uid 840 2>/dev/null || add_user

install -d -m 750 -o root -g raftkv /etc/raftkv
install -d -m 700 -o raftkv -g raftkv /var/lib/raftkv /var/log/raftkv
for file in "$here"/*; do
    case ${file##*/} in
        install.sh) ;;
        raftkv.service) install -m 644 "$file" /etc/systemd/system/ ;;
        *) install -m 640 -o root -g raftkv "$file" /etc/raftkv/ ;;
    esac
done
systemctl daemon-reload
runuser -u raftkv -- raftkv serve --config $config --check

if [ "${1:-}" = --restore ]; then
    shift
    runuser -u raftkv -- raftkv restore --config $config --new-cluster-id "$@"
fi

systemctl --quiet enable raftkv
if systemctl --quiet is-active raftkv; then
    systemctl restart raftkv # returns once the node is ready, so that the next host can follow
    echo "raftkv has restarted"
else
    systemctl --no-block restart raftkv # a new cluster is ready only when all its members run
    echo "raftkv is starting"
fi
"""
