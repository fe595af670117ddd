"""The reference of the command line: the output of `--help`, without what it repeats between commands."""

from __future__ import annotations

import copy
import inspect
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator

import click

from cluster.cli import cli
from cluster.commands.exit_codes import EXIT_CODES_HELP
from cluster.commands.group import Group
from raftkv.config.settings import SETTING_BY_NAME
from scripts.generate.reference_docs.markdown import code_spans

WIDTH = 100
COMMON_MIN = 3  # An option of so many commands is described at the top.

Words = tuple[str, ...]
Help = tuple[str, str]  # an option's flags and its description, as `--help` shows them


def commands(command: click.Command = cli, *path: str) -> Iterator[tuple[Words, click.Command]]:
    """Lists every command with its path, each group before its subcommands."""
    yield ("raftkv", *path), command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            found = command.get_command(ctx, name)
            assert found is not None
            if not found.hidden:
                yield from commands(found, *path, name)


def command_reference() -> Iterator[str]:
    """An option is described at the top if it is common, and otherwise at the first command that has it."""
    everything = dict(commands())
    connection = _options(everything["raftkv", "status"])
    common = _common(everything.values(), without=connection)
    yield (
        "This page shows the output of `--help`, which has more examples for most commands. Unless a command "
        f"says otherwise, it has these {EXIT_CODES_HELP[0].lower()}{EXIT_CODES_HELP[1:]}"
    )
    yield "## Common options"
    yield "Commands that connect to a cluster accept these options:"
    yield _option_list(connection)
    yield 'Each command lists under "Common options" which of the following it accepts:'
    yield _option_list(common)
    first_user: dict[Help, Words] = {}
    for words, command in everything.items():
        yield f"{'#' * min(4, len(words) + 1)} {' '.join(words)}"
        if isinstance(command, Group):
            yield from _group(command)
            continue
        options = {help: option for help, option in _options(command).items() if help not in connection}
        flags = defaultdict[str, list[str]](list)
        own = []
        for help, option in options.items():
            if help in common:
                flags["Common options"].append(_flag(option))
            elif first_user.setdefault(help, words) != words:
                first = first_user[help]
                flags[f"As for [`{' '.join(first[1:])}`](#{'-'.join(first)})"].append(_flag(option))
            else:
                own.append(option)
        yield _help(words, command, own)
        if flags:
            yield " ".join(f"{label}: {code_spans(names)}." for label, names in flags.items())
        if words == ("raftkv", "serve"):
            yield "This command also accepts every [setting](configuration.md#settings) as an option."


def _options(command: click.Command) -> dict[Help, click.Parameter]:
    """The settings of `serve` have their own page."""
    ctx = click.Context(command)
    hidden = SETTING_BY_NAME if command.name == "serve" else ()
    options = (each for each in command.params if isinstance(each, click.Option) and each.name not in hidden)
    return {help: option for option in options if (help := option.get_help_record(ctx))}


def _flag(option: click.Parameter) -> str:
    return next(flag for flag in option.opts if flag.startswith("--"))


def _common(everything: Iterable[click.Command], *, without: Iterable[Help]) -> list[Help]:
    """Returns at most one meaning of each flag, so that its name suffices to refer to it."""
    counts = Counter(
        (_flag(option), help) for command in everything for help, option in _options(command).items()
    )
    by_flag: dict[str, Help] = {}
    for (flag, help), count in counts.most_common():
        if count >= COMMON_MIN:
            by_flag.setdefault(flag, help)
    return [help for _, help in sorted(by_flag.items()) if help not in without]


def _option_list(options: Iterable[Help]) -> str:
    formatter = click.HelpFormatter(width=WIDTH)
    formatter.write_dl(list(options))
    return f"```text\n{formatter.getvalue().rstrip()}\n```"


def _group(group: Group) -> Iterator[str]:
    """Its commands follow, with their own examples."""
    ctx = click.Context(group)
    yield from inspect.cleandoc(group.help or "").split("\n\n")
    if group is cli:
        links = (f"[`{name}`](#raftkv-{name})" for name in group.list_commands(ctx))
        yield f"`--version` shows the version and the build. The commands are {', '.join(links)}."
        return
    yield from (text for text in _epilog(group) if not text.startswith("Example"))
    aliases = ((short, group.get_command(ctx, short)) for short in group.shortcuts(ctx))
    if named := [f"`{short}` for `{command.name}`" for short, command in aliases if command]:
        yield f"Aliases: {', '.join(named)}."


def _help(words: Words, command: click.Command, options: list[click.Parameter]) -> str:
    """Returns click's help text at a fixed width instead of the terminal's."""
    shown = copy.copy(command)
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    shown.params = [*arguments, *options]
    shown.add_help_option = False
    shown.options_metavar = ""
    shown.epilog = "\n\n".join(filter(None, (_shortened(text, words) for text in _epilog(command))))
    context = click.Context(
        shown, info_name=" ".join(words), terminal_width=WIDTH, max_content_width=WIDTH, color=False
    )
    usage, _, rest = shown.get_help(context).partition("\n\n")
    text = f"{' '.join(usage.split())}\n\n{rest}" if arguments else rest  # Else it repeats the heading.
    return f"```text\n{text.rstrip()}\n```"


def _epilog(command: click.Command) -> list[str]:
    paragraphs = (command.epilog or "").replace(EXIT_CODES_HELP, "").split("\n\n")
    return [text for paragraph in paragraphs if (text := paragraph.strip("\b\n "))]


def _shortened(paragraph: str, words: Words) -> str:
    """Keeps only the first example, whose further lines are indented more deeply, unless it has nothing but
    the command's name."""
    if paragraph.startswith("Related commands"):
        return ""
    first = re.match(r"Example.*(\n  .*(\n   .*)*)?", paragraph)
    if first is None:
        return paragraph
    return "" if first[0].endswith(" ".join(words)) else "\b\n" + first[0].replace("Examples", "Example", 1)
