"""Imports raftkv from the compiled wheel wherever Python would import it from the checkout.

The checkout gets to the front of sys.path in many ways: as the current directory, as pytest's root, and
through scripts/installed.py. environment.py installs this module beside the wheel's files, and has it run at
every start of Python. Other copies of raftkv, such as the earlier releases that tests run, are left alone.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder


class Redirect:
    def __init__(self, checkout: str) -> None:
        self._source = os.path.join(checkout, "raftkv", "__init__.py")

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != "raftkv":
            return None
        found = PathFinder.find_spec(name)
        if found and found.origin and os.path.realpath(found.origin) != self._source:
            return found
        return PathFinder.find_spec(name, [os.path.dirname(__file__)])


def install(checkout: str) -> None:
    sys.meta_path.insert(0, Redirect(checkout))
