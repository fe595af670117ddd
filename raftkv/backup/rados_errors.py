"""What each error of librados means for an operator, and whether the connection survives it.

The library reports little more than an errno, which can mean one thing while connecting and another later.
"""

from __future__ import annotations

import errno
from typing import Final, NamedTuple

from raftkv.backup.rados_location import DEFAULT_CONF, Location, has_new_key_type


class Handling(NamedTuple):
    """How to report an error, and whether to reconnect.

    After most errors, including a timeout, the handle is replaced. An old one keeps its blocklisted
    address and its former capabilities. If all daemons have new addresses, it never finds them."""

    reason: str  # of the StoreUnavailable
    advice: str
    reconnects: bool = True


_FULL: Final = Handling(
    "full",
    "pool {pool} is full: free some space, raise its quota, or shorten the retention (--backup-window)",
    reconnects=False,
)
_SILENT: Final = Handling(
    "timed_out", "Ceph did not respond in time: are its monitors and OSDs up? (`ceph -s`)"
)
_TOO_LARGE: Final = Handling(
    "too_large", "osd_max_write_size and osd_max_object_size must allow objects of 9 MiB", reconnects=False
)
_WRONG_KEY: Final = Handling(
    "wrong_key",
    "Ceph doesn't know client.{user} by this key: `ceph auth get client.{user}` says which one is right; "
    "keyring: {keyring}",
)
_ERRORS: Final = {
    **dict.fromkeys((errno.ETIMEDOUT, errno.EINTR, errno.EAGAIN, errno.ENOTCONN, errno.ENXIO), _SILENT),
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), _FULL),
    **dict.fromkeys((errno.EFBIG, errno.EMSGSIZE), _TOO_LARGE),
    errno.ESHUTDOWN: Handling(
        "blocklisted", "Ceph has blocklisted this client: if that lasts, see `ceph osd blocklist ls`"
    ),
    errno.EIO: Handling(
        "io", "an OSD can't read or write the object: `ceph health detail` says more", reconnects=False
    ),
    errno.ENOENT: Handling("no_pool", "there is no pool {pool}: `ceph osd pool create {pool}`"),
    errno.EOPNOTSUPP: Handling(
        "erasure_coded",
        "pool {pool} is erasure-coded, so it has no omap, which a store needs. Use a replicated pool, or "
        "reach this one through Ceph's S3 gateway (s3://)",
    ),
    # Only an administrator can see the user's other capabilities, so a complete command would remove them.
    errno.EPERM: Handling(
        "no_caps",
        "client.{user} may not use {place}: it needs mon 'allow r' and osd 'allow rwx {scope}', or 'allow r "
        "{scope}' for a restore. `ceph auth caps` replaces all capabilities, so repeat those that `ceph auth "
        "get client.{user}` shows",
    ),
    errno.EACCES: _WRONG_KEY,
}
# These mean something else before there is a connection.
_CONNECT_ERRORS: Final = {
    errno.ENOENT: Handling(
        "no_conf", "{conf} or its keyring can't be found: give ?conf= and ?keyring= in the URL"
    ),
    errno.EINVAL: Handling("no_conf", "{conf} is malformed, or names no monitor that can be resolved"),
    errno.EIO: Handling("bad_keyring", "the keyring can't be read: {keyring}"),
    errno.EOPNOTSUPP: _WRONG_KEY,
}
_NEW_KEY_TYPE: Final = Handling(
    "bad_keyring",
    "the key in {keyring} has the key type aes256k, which this librados is too old to read. Install "
    "python3-rados 19.2.6, 20.2.4 or later. Or give raftkv a key of the older type aes: docs/ceph.md "
    "shows how",
)


def explain(error: Exception, location: Location, *, connecting: bool = True) -> Handling:
    """Looks the error up, and fills in the advice."""
    code, pool, namespace = getattr(error, "errno", 0), location.pool, location.namespace
    is_connected = not connecting or "opening pool" in str(error)  # That step follows the connection.
    table = _ERRORS if is_connected else _ERRORS | _CONNECT_ERRORS
    handling = table.get(code, Handling("error", f"Ceph refused with error {code}"))
    if handling.reason == "bad_keyring" and has_new_key_type(location.keyring):
        handling = _NEW_KEY_TYPE
    conf = location.conf or DEFAULT_CONF
    advice = handling.advice.format(
        pool=pool,
        user=location.user,
        conf=conf,
        keyring=location.keyring or f"as {conf} says",
        place=f"pool {pool}, namespace {namespace}" if namespace else f"pool {pool}",
        scope=f"pool={pool} namespace={namespace}" if namespace else f"pool={pool}",
    )
    return handling._replace(advice=advice)
