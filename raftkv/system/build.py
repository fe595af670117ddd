"""Tells whether this copy of raftkv is compiled. It is for reports: no behavior depends on it."""

from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, Literal

Build = Literal["compiled", "interpreted"]

# The compiled wheel has one library beside the package. One elsewhere in sys.path belongs to another copy.
_LIBRARY: Final = PathFinder.find_spec("raftkv_compiled__mypyc", [str(Path(__file__).parents[2])])

BUILD: Final[Build] = "interpreted" if _LIBRARY is None else "compiled"
