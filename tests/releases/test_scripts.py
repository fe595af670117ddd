"""The scripts still take every flag and subcommand that they took in a release.

Running them would install and build things, so this reads their source.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable

import pytest

from tests.releases.history import RELEASES, ROOT, Release, files_of, older_in_soak, source_of

FLAG = r"--[a-z][a-z0-9-]*"
SCRIPT = r"scripts/|loadtest/(?!bench/)"
LEVEL_WITH_FINAL_PATHS = 7  # Until 0.4.0, the scripts for working on raftkv itself were moved and merged.


def words_of(path: str, read: Callable[[str], str]) -> set[str]:
    """Includes those of the modules that parse the script's arguments. `read` gives "" for a missing file."""
    source = read(path)
    if path.endswith(".py") or "python" in source.partition("\n")[0].partition("#!")[2]:
        words, modules = python_flags(source), re.findall(r"from ([\w.]+) import main\b", source)
    else:
        words, modules = shell_words(source), re.findall(r' -m ([\w.]+) .*"\$@"', source)
    files = (module.replace(".", "/") + ending for module in modules for ending in (".py", "/__main__.py"))
    return words.union(*(python_flags(read(file)) for file in files))


def python_flags(source: str) -> set[str]:
    """Returns the flags that are declared to argparse or click, or looked for in `sys.argv`."""
    declares = {"add_argument", "option", *re.findall(r"(?m)(\w+) = .*\.add_argument$", source)}
    return set(re.findall(rf'\barg\S* == \[?"({FLAG})"', source)) | {
        argument.value
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] in declares
        for argument in call.args
        if isinstance(argument, ast.Constant) and re.fullmatch(FLAG, str(argument.value))
    }


def shell_words(source: str) -> set[str]:
    """Returns the patterns of each `case` on an argument, and the words with which one is compared."""
    blocks = re.findall(r'(?s)\bcase "?\$\{?(?:\d|arg|command).*?\besac\b', source)
    patterns = re.findall(r'(?m)^ *([-\w"=*| ]+)\)', "\n".join(blocks))
    compared = re.findall(r'\$\{?(?:\d|arg)\S* [=!]?= "?([-a-z]+)', source)
    return set(re.findall(r"[-a-z][-a-z0-9]+", " ".join(patterns + compared)))


@pytest.mark.needs("git history")
@pytest.mark.parametrize("release", older_in_soak(RELEASES), ids=str)
def test_no_script_has_lost_a_flag(release: Release) -> None:
    files = files_of(release)

    def read_released(path: str) -> str:
        return source_of(release, path) if path in files else ""

    def read_today(path: str) -> str:
        return (ROOT / path).read_text() if (ROOT / path).exists() else ""

    lost = []
    for path in (path for path, is_executable in files.items() if is_executable and re.match(SCRIPT, path)):
        if read_today(path):
            lost += [f"{path} {word}" for word in words_of(path, read_released) - words_of(path, read_today)]
        elif release.level >= LEVEL_WITH_FINAL_PATHS:
            lost.append(path)
    assert lost == []


@pytest.mark.parametrize(
    ("path", "source", "words"),
    [
        ("a.py", 'parser.add_argument("--a", help="--b")\nrun("--c")', {"--a"}),
        ("a.py", 'mode = group.add_argument\nmode("--a", "--b")', {"--a", "--b"}),
        ("a.py", 'if sys.argv[1:2] == ["--a"]: run("--b")', {"--a"}),
        ("a.py", "from tool import main", {"--inner"}),
        ("a", 'case ${1:-} in\n  "" | --a) ls --b ;;\n  serve) ;;\nesac', {"--a", "serve"}),
        ("a", "[[ ${1:-} == --a ]] && ls --b  # or --c", {"--a"}),
        ("a", 'exec python -m tool "$@"', {"--inner"}),
    ],
)
def test_only_the_words_that_a_script_takes_are_found(path: str, source: str, words: set[str]) -> None:
    files = {path: source, "tool.py": 'parser.add_argument("--inner")'}
    assert words_of(path, lambda name: files.get(name, "")) == words
