"""The types of log entries, by the first byte of the payload. The numbers are PySyncObj's `_COMMAND_TYPE`."""

from __future__ import annotations

COMMANDS = b"\x00"  # followed by a batch of operations; see `kv.command.encode_entry`
NO_OP = b"\x01"  # the whole payload; a leader begins its term with one
MEMBERSHIP = b"\x02"  # followed by a membership in JSON; see `membership.encode_membership`
