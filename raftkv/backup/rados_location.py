"""What a `rados://` URL names: a pool, a namespace, a Ceph user, and the files that say how to connect."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

from raftkv.errors import ConfigError

DEFAULT_CONF: Final = "/etc/ceph/ceph.conf"

_OPTIONS: Final = ("conf", "keyring", "user")
_KEY: Final = re.compile(rb"^\s*key\s*=\s*(\S+)", re.MULTILINE)
_BARE_KEY: Final = re.compile(rb"([A-Za-z0-9+/]{20,}=*)\s*")
_AES256K: Final = b"\x02\x00"


@dataclass(frozen=True, slots=True)
class Location:
    """A pool and a Ceph user. `conf` defaults to /etc/ceph/ceph.conf, and `keyring` to the one it names."""

    pool: str
    namespace: str = ""
    conf: str | None = None
    keyring: str | None = None
    user: str = "raftkv"

    @classmethod
    def parse(cls, url: str, environment: Mapping[str, str]) -> Location:
        """Parses `rados://POOL[/NAMESPACE][?conf=…&keyring=…&user=…]`. Missing options come from
        RAFTKV_CEPH_CONF, RAFTKV_CEPH_KEYRING and RAFTKV_CEPH_USER. Raises ConfigError.
        """
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        namespace = unquote(parts.path.strip("/"))
        if parts.scheme != "rados" or not parts.netloc or "/" in namespace:
            raise ConfigError(f"{url}: not of the form rados://POOL/NAMESPACE?conf=…&keyring=…&user=…")
        if unknown := query.keys() - set(_OPTIONS):
            raise ConfigError(f"{url}: unknown option {sorted(unknown)[0]!r}; allowed: conf, keyring, user")
        options = {name: values[0] for name, values in query.items()}
        for name in _OPTIONS:
            value = options.get(name) or environment.get(f"RAFTKV_CEPH_{name.upper()}")
            if value:
                options[name] = value
        options["user"] = options.get("user", "raftkv").removeprefix("client.")
        return cls(unquote(parts.netloc), namespace, **options)

    @property
    def url(self) -> str:
        return f"rados://{self.pool}/{self.namespace}".rstrip("/")


def is_bare_key(keyring: str) -> bool:
    """Whether the file at this path has only a key in base64, without a keyring's sections around it."""
    return _BARE_KEY.fullmatch(Path(keyring).read_bytes()) is not None


def has_new_key_type(keyring: str | None) -> bool:
    """Whether a key has the type aes256k. A key is in base64, and begins with its type as a u16."""
    try:
        text = Path(keyring).read_bytes() if keyring else b""
        keys = _KEY.findall(text) or _BARE_KEY.findall(text)
        return any(base64.b64decode(key)[:2] == _AES256K for key in keys)
    except (OSError, ValueError):
        return False
