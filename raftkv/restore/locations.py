"""Interprets the location of a backup, which a user gives as a path or as a URL.

A URL that is mistaken for a path puts the backup on the local disk, in a directory such as `rados:`. So only
`local_path` decides which of the two a text is. `open_bucket` rejects the URLs that name no backup store.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import unquote, urlsplit

# A URL without both slashes, or scp's HOST:/PATH. Other colons are common in paths, as in a time of day.
_MISTYPED_URL = re.compile(r"(file|s3|rados):|[^/]+:/", re.IGNORECASE)


def local_path(location: str) -> Path | None:
    """Returns the path that a location names on this machine, or None for any URL except `file:///`."""
    if location.startswith("file:///"):
        return Path(unquote(urlsplit(location).path))
    is_url = "://" in location or (_MISTYPED_URL.match(location) and not os.path.exists(location))
    return None if is_url else Path(location)


def store_url(location: str) -> str:
    """Returns the URL of a directory that is given by its path, and anything else as it is."""
    path = local_path(location)
    return path.absolute().as_uri() if path is not None and os.path.isdir(location) else location


def new_store_url(location: str) -> str:
    """Like `store_url`, for a store that need not exist yet. A URL is usual here, so a text with a colon,
    such as HOST:PORT/BUCKET, never becomes a new directory."""
    return store_url(location) if ":" in location else Path(location).resolve().as_uri()
