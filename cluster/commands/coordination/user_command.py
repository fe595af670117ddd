"""What `raftkv lock`, `elect` and `queue work` share: each runs the user's COMMAND while it holds a lock."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import click

from cluster.commands.arguments import Duration

_KEEP_UMASK = -1  # the default of `subprocess.Popen`

ttl_option = click.option(
    "--ttl",
    "ttl_s",
    type=Duration(0.5, 86_400),
    default="10s",
    show_default=True,
    help="How long the lock is held without a renewal. If this process crashes, other clients wait this "
    "long, plus the 6 seconds that are reserved for stopping a COMMAND.",
)
stop_children_option = click.option(
    "--stop-children",
    is_flag=True,
    help="When COMMAND exits with code 0, stop its background processes instead of waiting for them. They "
    "first get 5 seconds to finish.",
)


class RunsUserCommand(click.Command):
    """Treats all words after `--` as the COMMAND. Otherwise click would use the first of them for an omitted
    optional argument. Without `--`, click would also take those of the COMMAND's options that it knows."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        command = () if ctx.resilient_parsing else self.make_parser(ctx).parse_args(args[:at])[0]["command"]
        if isinstance(command, tuple) and command != tuple(args[len(args) - len(command) :]):
            ctx.fail("it is unclear which options belong to COMMAND. Put -- between raftkv's options and it")
        rest = super().parse_args(ctx, args[:at])
        ctx.params["command"] += tuple(args[at + 1 :])
        return rest


@contextmanager
def handling_signals(
    handler: Callable[[int, FrameType | None], None] | signal.Handlers, *numbers: signal.Signals
) -> Iterator[None]:
    """Installs the handler for the block, except for signals that are ignored, as with nohup."""
    before = {signum: signal.getsignal(signum) for signum in numbers}
    installed = [signum for signum in numbers if before[signum] != signal.SIG_IGN]
    for signum in installed:
        signal.signal(signum, handler)
    try:
        yield
    finally:
        for signum in installed:
            signal.signal(signum, before[signum])


def exit_on_signal(number: int, _: FrameType | None) -> None:
    """Raises SystemExit, so that locks are released instead of being left to expire."""
    sys.exit(exit_code_for_signal(number))


def pass_on_ctrl_c() -> None:
    """On a terminal, makes this process die of SIGINT once it has cleaned up. If it exited instead, even with
    code 130, bash would assume that Ctrl-C was ordinary input, and continue its loop or script."""

    def die() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)

    if is_in_foreground():
        click.get_current_context().call_on_close(die)


def is_in_foreground() -> bool:
    return foreground_group() == os.getpgrp()


def foreground_group() -> int | None:
    """Returns the process group that gets the keyboard's input, or None if this process has no terminal."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno())
    except OSError:
        return None


def exit_code_for_signal(number: int) -> int:
    """Returns the code that a shell reports for a process that this signal has ended."""
    return 128 + number


def original_umask() -> int:
    """Returns the umask for the user's command. `cli.main` has made ours stricter, and saved the user's."""
    umask = click.get_current_context().find_object(int)
    return _KEEP_UMASK if umask is None else umask
