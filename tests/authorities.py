"""Keeps nodes and commands from loading the system's certificate authorities in tests.

aiohttp reads all of those, twice, whenever it is imported: a seventh of the start of a node, and the tests
start more than a thousand processes. Only downloads need them.
"""

from __future__ import annotations

import os
from pathlib import Path

from cluster.certificate_authority import Authority

_VARIABLE = "SSL_CERT_FILE"
_outside = os.environ.get(_VARIABLE)


def one_authority(directory: Path) -> tuple[str, str]:
    """The variable that leaves one, and its value. Some clients refuse an empty file."""
    file = directory / "ca.pem"
    file.write_bytes(Authority.generate().pair.certificate)
    return _VARIABLE, str(file)


def environment_to_download() -> dict[str, str]:
    """This process's environment, with the system's authorities again."""
    environment = {name: value for name, value in os.environ.items() if name != _VARIABLE}
    return environment if _outside is None else {**environment, _VARIABLE: _outside}
