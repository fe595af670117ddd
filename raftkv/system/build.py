"""Describes this copy of raftkv: its version, and whether it is compiled.

An upgrade replaces the files under a running node, which must not mix the two versions. A node therefore
loads at startup what it needs to serve requests. The few modules that are too large for that, such as the one
for S3, are guarded by `SameVersionImports`.
"""

from importlib import metadata
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, Literal

Build = Literal["compiled", "interpreted"]

# The compiled wheel has one library beside the package. One elsewhere in sys.path belongs to another copy.
_LIBRARY: Final = PathFinder.find_spec("raftkv_compiled__mypyc", [str(Path(__file__).parents[2])])

BUILD: Final[Build] = "interpreted" if _LIBRARY is None else "compiled"


def installed_version() -> str:
    """Returns the version that is on disk now, or 0.0.0 if none is installed."""
    try:
        return metadata.version("raftkv")
    except metadata.PackageNotFoundError:
        return "0.0.0"


VERSION: Final = installed_version()


class VersionReplaced(OSError):
    """Another version was installed while this process was running. It is not an ImportError, which callers
    would report as a missing optional dependency."""


def check_version() -> None:
    """Raises VersionReplaced if another version has been installed since this process started."""
    if (installed := installed_version()) != VERSION:
        raise VersionReplaced(f"this node runs raftkv {VERSION}, but {installed} is installed: restart it")


class SameVersionImports:
    """A finder for `sys.meta_path` that rejects the modules of another version."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name.startswith("raftkv."):
            check_version()
