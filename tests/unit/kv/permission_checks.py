"""Records the permission checks of an operation."""

from __future__ import annotations


class Checks(list):
    """Records the permissions that an operation asks for, and has none beyond them."""

    def may_all(self, role: str, prefix: bytes) -> bool:
        return (role, prefix) == ("write", b"own/")

    def __getattr__(self, name: str):
        return lambda *arguments: self.append((name.removeprefix("check_"), *arguments))
