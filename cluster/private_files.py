"""Creates files that only their owner can read, from the moment that they exist."""

from __future__ import annotations

import os
from pathlib import Path
from typing import BinaryIO


def create_private(path: Path) -> BinaryIO:
    """Opens a new file for writing. Raises FileExistsError."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


def write_private(path: Path, content: bytes) -> None:
    """Raises FileExistsError."""
    with create_private(path) as file:
        file.write(content)


def replace_private(path: Path, content: bytes) -> None:
    """Like `write_private`, but atomically replaces an existing file."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    write_private(temporary, content)
    os.replace(temporary, path)
