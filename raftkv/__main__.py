"""The entry point of the `raftkv` command and of `python -m raftkv`."""

import gc
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

COMMANDS_PACKAGE = "cluster"
# Imports create many objects and almost no garbage, so no collection should run before they are done.
_YOUNG_OBJECTS = 200_000


def main() -> None:
    gc.set_threshold(_YOUNG_OBJECTS)
    _load_cli().main(prog_name="raftkv")


def _load_cli() -> ModuleType:
    """Imports the command line, which lives in the top-level package `cluster`.

    That name is common, so a user's own `cluster.py` on PYTHONPATH or in the current directory may shadow it.
    The package is therefore loaded from beside this one instead of being searched for.
    """
    spec = PathFinder.find_spec(COMMANDS_PACKAGE, [str(Path(__file__).parents[1])])
    if spec is not None and spec.loader is not None:
        sys.modules[COMMANDS_PACKAGE] = package = module_from_spec(spec)
        spec.loader.exec_module(package)
    return import_module(f"{COMMANDS_PACKAGE}.cli")


if __name__ == "__main__":
    main()
