"""`raftkv kv edit` and `raftkv kv diff`.

An edit holds no lock while the editor is open. The value goes into a temporary file, the draft, and is
written back on the condition that the key still has the revision that was read.
"""

from __future__ import annotations

import difflib
import json
import os
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from cluster.commands.arguments import Number, bytes_of
from cluster.commands.connection import with_client
from cluster.commands.keys.key_completion import complete_key
from cluster.commands.output import escaped, print_done, print_text
from raftkv.client import Compare, NotFound, PreconditionFailed, Problem, Put, SyncClient, Written
from raftkv.config.limits import ETCD_VALUE_BYTES_MAX, LIMIT_BY_NAME


@click.command(
    epilog="""\b
Examples:
  raftkv kv edit config
  EDITOR='code --wait' raftkv kv edit app/settings.json"""
)
@click.argument("key", shell_complete=complete_key)
@with_client
def edit(key: str, client: SyncClient) -> None:
    """Edit the value of KEY in a text editor. The new value is saved only if the key was not modified while
    you were editing.

    Set VISUAL or EDITOR to choose the editor. If the original value is JSON, the new value must also be valid
    JSON. If the update fails, your changes are preserved in a local file.
    """
    (response,) = client.txn(success=[{"get": {"key": key}}]).responses  # `get` would omit the lease
    # A missing key starts empty. As a condition, revision 0 means that the key must still be missing.
    stored = response or {"value": b"", "mod_revision": 0, "content_type": None}
    if "value" not in stored:  # A transaction returns only the size and digest of a large value.
        raise _too_large(key)
    old: bytes = stored["value"]
    try:
        old.decode()
    except UnicodeDecodeError:
        raise click.UsageError(
            f"the value of {key} is not text; use `raftkv kv get` and `put` instead"
        ) from None
    draft = _draft(key, old)
    try:
        new = _edited(draft, old)
        if new != old:
            done = _save(client, key, new, stored)
            print_done("table", revision=done.revision, created=done.created)
        else:
            click.echo("nothing was changed", err=True)
    except BaseException:  # This includes a failed editor and Ctrl-C.
        if draft.read_bytes() == old:
            draft.unlink()
        else:
            _report_draft(key, draft)
        raise
    draft.unlink()


def _save(client: SyncClient, key: str, new: bytes, stored: dict[str, Any]) -> Written:
    """Raises PreconditionFailed if the key is no longer as it was `stored`."""
    revision, content_type, lease = stored["mod_revision"], stored["content_type"], stored.get("lease")
    if len(stored["value"]) <= LIMIT_BY_NAME["value_bytes_max"].default or len(new) > ETCD_VALUE_BYTES_MAX:
        return client.put(key, new, if_revision=revision, content_type=content_type, lease=lease)
    # The stored value exceeds the default limit of a put, so it may come from the etcd API, which allows 1.5
    # MiB. A transaction has that higher limit too.
    unchanged = Compare(key, "mod_revision", "==", revision)
    result = client.txn([unchanged], [Put(key, new, content_type, lease=lease)])
    if not result.succeeded:
        detail = f"the key has changed since revision {revision}; nothing was written"
        raise PreconditionFailed(Problem(412, "precondition_failed", detail, "not_applied", False), None)
    return Written(result.revision, created=False)


def _draft(key: str, value: bytes) -> Path:
    """Creates a private temporary file, with a suffix that tells the editor its format."""
    suffix = Path(key).suffix or (".json" if _is_json(value) else ".txt")
    descriptor, name = tempfile.mkstemp(prefix="raftkv-", suffix=suffix)
    with os.fdopen(descriptor, "wb") as file:
        file.write(value)
    return Path(name)


def _edited(draft: Path, old: bytes) -> bytes:
    """Returns the edited value. Removes the final newline that editors add, unless the original had one."""
    while True:
        click.edit(filename=str(draft))
        new = draft.read_bytes()
        if not old.endswith(b"\n"):
            new = new.removesuffix(b"\n")
        if not _is_json(old) or _is_json(new):
            return new
        click.echo("raftkv: this is no longer JSON", err=True)
        click.confirm("Edit it again?", default=True, abort=True, err=True)


def _is_json(value: bytes) -> bool:
    """Accepts only objects and arrays. A number is valid JSON too, but the user may change it to a word."""
    try:
        return isinstance(json.loads(value), dict | list)
    except ValueError:
        return False


def _report_draft(key: str, draft: Path) -> None:
    arguments = f"{shlex.quote(key)} @{shlex.quote(str(draft))}"
    click.echo(f"raftkv: your text is in {draft}; `raftkv kv diff {arguments}` compares it", err=True)


@click.command(
    epilog="""\b
Examples:
  raftkv kv diff config @config.toml
  raftkv kv diff config --revision 57

Exits with code 0 if the values are identical, or 1 if they differ."""
)
@click.argument("key", shell_complete=complete_key)
@click.argument("value", callback=bytes_of, required=False)
@click.option("--revision", type=Number(0), help="Compare the current value with the value at this revision.")
@with_client
def diff(key: str, value: bytes | None, revision: int | None, client: SyncClient) -> None:
    """Compare the current value of KEY with VALUE. VALUE can be a string, @FILE, or - for stdin. After --, it
    is always a string.
    """
    if (value is None) == (revision is None):
        raise click.UsageError("specify either a VALUE or --revision")
    stored = _value(client, key, revision=None)
    if value is not None:
        old, new, names = stored, value, (key, "VALUE")
    else:
        old, new, names = _value(client, key, revision), stored, (f"{key} at {revision}", key)
    if old != new:
        _print_difference(old, new, names)
        sys.exit(1)


def _value(client: SyncClient, key: str, revision: int | None) -> bytes:
    """Returns b"" for a missing key. A `revision` of None reads the current value."""
    try:
        with client.open(key, revision=revision) as value:
            if value.sha256 is not None:  # Only a large value has a digest.
                raise _too_large(key)
            return value.read()
    except NotFound:
        return b""


def _too_large(key: str) -> click.UsageError:
    return click.UsageError(
        f"the value of {key} is too large for this command; use `raftkv kv get` and `put` instead"
    )


def _print_difference(old: bytes, new: bytes, names: tuple[str, str]) -> None:
    try:
        before, after = (value.decode().splitlines() for value in (old, new))
    except UnicodeDecodeError:
        click.echo(f"they differ, and are not text: {len(old)} and {len(new)} bytes")
        return
    colors = {"+": "green", "-": "red", "@": "cyan"}
    diff_lines = list(difflib.unified_diff(before, after, *names, lineterm=""))
    for line in diff_lines or ["they differ only in line endings"]:
        if sys.stdout.isatty():
            click.secho(escaped(line, keep="\t"), fg=colors.get(line[:1]))
        else:
            print_text(line)  # Click would remove the value's own escape sequences.
