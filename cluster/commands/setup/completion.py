"""`raftkv completion`: shell completion of commands, options and keys."""

from __future__ import annotations

import click
from click.shell_completion import BashComplete, FishComplete, ShellComplete, ZshComplete

PROGRAM = "raftkv"
VARIABLE = "_RAFTKV_COMPLETE"  # when the script sets it, click prints completions instead of running
_SHELLS: dict[str, type[ShellComplete]] = {"bash": BashComplete, "zsh": ZshComplete, "fish": FishComplete}


@click.command(
    epilog="""\b
Examples:
  raftkv completion bash > ~/.local/share/bash-completion/completions/raftkv
  raftkv completion zsh > ~/.zfunc/_raftkv
  raftkv completion fish > ~/.config/fish/completions/raftkv.fish

For the current shell only: source <(raftkv completion bash). In zsh, use a directory of $fpath in place of
~/.zfunc. `raftkv` must be in PATH."""
)
@click.argument("shell", type=click.Choice(list(_SHELLS)))
def completion(shell: str) -> None:
    """Print a script for SHELL (bash, zsh or fish) that completes commands, options and keys on Tab."""
    complete = _SHELLS[shell]
    names = {"complete_func": f"_{PROGRAM}_completion", "complete_var": VARIABLE, "prog_name": PROGRAM}
    # `source()` would start bash to check its version, but the script may be for another machine.
    click.echo(complete.source_template % names)
