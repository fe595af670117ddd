"""The members of a restored cluster."""

from __future__ import annotations

from raftkv.model import Member

MEMBERS = tuple(
    Member(f"n{n}", f"127.0.0.1:{8001 + 10 * n}", f"http://127.0.0.1:{8000 + 10 * n}") for n in (1, 2, 3)
)
