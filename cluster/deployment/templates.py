"""The text of a host's systemd unit and scripts."""

from __future__ import annotations

import shlex
from importlib.resources import files
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

SCRIPTS = ("on-host.sh", "install.sh")


def check_store(url: str) -> None:
    """Raises ValueError for a directory that the unit's sandbox hides, or replaces with a temporary one."""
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
