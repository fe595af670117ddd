"""Finds the protocol level of a restored state.

From level 5 on, the state records its level. For the data of earlier releases, the features in use tell.
"""

from __future__ import annotations

from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken
from raftkv.kv.operations.users import AuthCommand
from raftkv.kv.tokens import AuthState, IdentityToken
from raftkv.levels import FIRST_LEVEL, WITH_ANNOUNCEMENTS, WITH_HISTORY, WITH_OWNED_KEYS, WITH_ROLES


def level_of(machine: Machine) -> int:
    """Returns the lowest protocol level that can read this state."""
    if machine.tokens.state != AuthState():  # the newest users, even with data from before level 5
        return max(machine.level, AuthCommand.since)
    if machine.history.window is None:
        return FIRST_LEVEL
    if machine.level >= WITH_ANNOUNCEMENTS:
        return machine.level
    tokens = machine.tokens
    if tokens.roles or any(
        isinstance(token, IdentityToken) or CreateToken(token).level >= WITH_ROLES for token in tokens
    ):
        return WITH_ROLES
    return WITH_OWNED_KEYS if tokens.count else WITH_HISTORY
