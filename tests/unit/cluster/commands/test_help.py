"""Every command has a description, help for each option, and examples that parse."""

from __future__ import annotations

import re
import shlex

import click
import pytest
from click.testing import CliRunner

from cluster.cli import cli
from tests.unit.cluster.commands.all_commands import ALL


def test_every_command_has_a_description() -> None:
    for name in ALL:
        help_text = ALL[name].help
        assert help_text is not None, name
        assert re.match(r"[A-Z].+", help_text.strip()), name


def test_every_option_has_help() -> None:
    for name in ALL:
        undocumented = [
            option.opts[-1]
            for option in ALL[name].params
            if isinstance(option, click.Option) and not (option.help or "").strip()
        ]
        assert undocumented == [], name


def examples(command: click.Command) -> list[str]:
    """Returns the raftkv commands in the epilog, without the rest of their pipelines."""
    text = (command.epilog or "").replace("\b", "").replace("\\\n", " ")
    matches = re.findall(
        r"^(?:Example: | +)(?:.*\| )?(raftkv [^|&<>\n]+)|\| (raftkv [^|&<>\n]+)", text, re.MULTILINE
    )
    return [(first or second).strip() for first, second in matches]


def test_every_command_has_an_example() -> None:
    for name in (name for name in ALL if not ALL[name].hidden):
        assert any(f"{example} ".startswith(f"{name} ") for example in examples(ALL[name])), name


def test_examples_parse() -> None:
    for name in ALL:
        for example in examples(ALL[name]):
            parse(
                cli,
                [word for word in shlex.split(example, comments=True)[1:] if word != "…"],
                elided="…" in shlex.split(example),
            )


def parse(command: click.Command, words: list[str], *, elided: bool = False) -> None:
    """Parses as click does, without touching files or running anything, and raises click's errors.

    `elided` means that the example is abbreviated, so required parameters may be missing.
    """
    ctx = click.Context(command, info_name="raftkv")
    values, rest, _ = command.make_parser(ctx).parse_args(list(words))
    if isinstance(command, click.Group):
        _, subcommand, rest = command.resolve_command(ctx, rest)
        assert subcommand is not None
        parse(subcommand, rest, elided=elided)
        return
    assert not rest, f"{command.name} takes no {rest}"
    if "--help" in words:  # needs no other arguments
        return
    elided = elided or "--config" in words  # the file supplies required options
    for parameter in command.params:
        value = values.get(str(parameter.name))
        given = value if isinstance(value, list | tuple) else [value]
        if parameter.required and not elided:
            assert isinstance(value, str | list | tuple), f"{parameter.name} is missing"
        if not isinstance(parameter.type, click.Path | click.File):
            for argument in given:
                if isinstance(argument, str):
                    parameter.type.convert(argument, parameter, ctx)


@pytest.mark.parametrize(
    "words",
    [
        ["kv", "fetch", "hello"],
        ["kv", "get", "hello", "--fresh"],
        ["kv", "append"],
        ["kv", "get", "hello", "-o", "yaml"],
        ["kv", "list", "--limit", "few"],
        ["status", "hello"],
        ["restore", "--from", "file:///x"],
    ],
)
def test_a_planted_invalid_example_is_detected(words: list[str]) -> None:
    with pytest.raises((click.UsageError, AssertionError)):
        parse(cli, words)


def test_help_flag_prints_usage() -> None:
    for name in ALL:
        result = CliRunner().invoke(cli, [*name.split()[1:], "--help"], prog_name="raftkv")
        assert result.exit_code == 0, name
        assert result.output.startswith(f"Usage: {name} ")
        assert not re.search("INTEGER RANGE|FLOAT RANGE|x[<>]=", result.output), name


def test_the_first_help_names_a_command_for_each_kind_of_recovery() -> None:
    output = " ".join(CliRunner().invoke(cli, ["--help"]).output.split())
    commands = re.findall(r"`(.+?)`", output.partition("To recover keys")[2].partition(".")[0])
    assert len(commands) == 4
    assert {f"raftkv {command}" for command in commands} <= ALL.keys()
