"""Keeps nodes and commands from loading the system's certificate authorities in tests.

aiohttp loads the whole bundle twice on import. That is a seventh of a node's startup time, and the tests
start more than a thousand processes. Only downloads need the bundle.
"""

from __future__ import annotations

import os
from pathlib import Path

from cluster.certificate_authority import Authority

_VARIABLE = "SSL_CERT_FILE"
_original = os.environ.get(_VARIABLE)


def single_ca_bundle(directory: Path) -> tuple[str, str]:
    """Writes a bundle with a single CA, since some clients reject an empty one.

    Returns the name and value of the environment variable that selects it.
    """
    file = directory / "ca.pem"
    file.write_bytes(Authority.generate().pair.certificate)
    return _VARIABLE, str(file)


def download_environment() -> dict[str, str]:
    """Returns this process's environment with the system's CA bundle restored."""
    environment = {name: value for name, value in os.environ.items() if name != _VARIABLE}
    return environment if _original is None else {**environment, _VARIABLE: _original}
