"""`raftkv kv tree`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

import click

from cluster.commands.connection import with_client
from cluster.commands.output import print_text
from raftkv.client import SyncClient


@click.command(
    epilog="""\b
Examples:
  raftkv kv tree
  raftkv kv tree app/ --depth 2"""
)
@click.argument("prefix", default="")
@click.option("--depth", type=click.IntRange(1), help="Count the keys below this level. [default: show all]")
@with_client
def tree(prefix: str, depth: int | None, client: SyncClient) -> None:
    """Show the keys as a tree, with one level per /."""
    for line in drawn((item.key for item in client.list(prefix, keys_only=True)), depth):
        print_text(line)


def drawn(keys: Iterable[str], depth: int | None = None) -> Iterator[str]:
    """Yields a line for each folder and key. The keys must be sorted, and are streamed."""

    def split(key: str) -> tuple[list[str], bool]:
        """Returns the path segments down to `depth`, and whether there are more."""
        names = key.split("/")
        return names[:depth], depth is not None and len(names) > depth

    above: list[str] = []  # the folders of the previous key, which are printed already
    for (names, folded), group in groupby(keys, split):
        *folders, last = names
        common_depth = 0
        for printed, folder in zip(above, folders, strict=False):
            if printed != folder:
                break
            common_depth += 1
        for level in range(common_depth, len(folders)):
            yield f"{'  ' * level}{folders[level]}/"
        above = folders
        count = sum(1 for _ in group)
        yield f"{'  ' * len(folders)}{last}" + (f"/  {count} keys" if folded else "")
