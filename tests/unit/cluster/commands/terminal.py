"""Runs a command as if on a terminal."""

import pytest


def on_terminal(runner, *arguments):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
        return runner(*arguments)
