"""Equal calls of two processes have the same origin exactly if the same function makes them."""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

import pytest

from raftkv.objects.hooks import Origins
from raftkv.objects.older.definitions import GuessedHook

HOOK = "def hook(): return call('mail')"
TWINS = "hook = [lambda: call(), lambda: call()][{}]"
RULES = "hook = [{}lambda: call(10), lambda: call(20)][-1]"


def origin_of(source: str, file: Path | str, imported_as: str | None = None) -> str:
    """Runs the `hook` of a module. Only a Path is written."""
    if isinstance(file, Path):
        file.parent.mkdir(exist_ok=True)
        file.write_text(source)
    module = {
        "__spec__": imported_as and ModuleSpec(imported_as, None),
        "call": lambda *_: Origins("entry", 0).next_for(GuessedHook([sys._getframe(1)]).identity(), "a call"),
    }
    exec(compile(source, file, "exec", dont_inherit=True), module)
    return module["hook"]()


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (HOOK, f"# a comment\n{HOOK}", True),
        (HOOK, 'def hook():\n  "Sends mail."\n  return call("mail")', True),
        (TWINS.format(1), "new = lambda: print()\n" + TWINS.format(1), True),
        (RULES.format(""), RULES.format("lambda: call(5), "), True),
        ("hook = lambda: call('mail')", "hook = lambda: call('text')", False),
        (TWINS.format(0), TWINS.format(1), False),
        (HOOK, HOOK.replace("'mail'", "print"), False),
        (f"{HOOK}\n{HOOK}", f"{HOOK}\nif not call:\n  {HOOK}", False),
    ],
    ids=[
        "moved",
        "documented",
        "after a new lambda",
        "after a new rule",
        "another literal",
        "twins",
        "another program",
        "defined twice",
    ],
)
def test_functions_in_files_of_one_name(tmp_path: Path, one: str, other: str, is_same: bool) -> None:
    assert (origin_of(one, tmp_path / "1/app.py") == origin_of(other, tmp_path / "2/app.py")) is is_same


def test_equal_functions_of_different_modules_differ(tmp_path: Path) -> None:
    scripts = {origin_of(HOOK, tmp_path / f"{name}.py") for name in "ab"}
    modules = {origin_of(HOOK, tmp_path / name / "hooks.py", f"{name}.hooks") for name in "ab"}
    assert len(scripts | modules) == 4


def test_a_module_is_the_same_whether_it_is_run_or_imported(tmp_path: Path) -> None:
    imported = origin_of(HOOK, tmp_path / "shop/app.py", "shop.app")
    (tmp_path / "shop/__init__.py").touch()
    assert origin_of(HOOK, tmp_path / "shop/app.py") == imported


@pytest.mark.parametrize("replacement", ["", "half written (", HOOK])
def test_a_function_stays_the_same_when_its_file_is_replaced(tmp_path: Path, replacement: str) -> None:
    (tmp_path / "app.py").write_text(replacement)
    assert origin_of(f"\n{HOOK}", str(tmp_path / "app.py")) == origin_of(HOOK, tmp_path / "new/app.py")


def test_a_rule_in_a_table_stays_the_same_when_its_file_is_replaced(tmp_path: Path) -> None:
    file, source = tmp_path / "app.py", RULES.format("")
    assert origin_of(f"\n{source}", file) == origin_of(source, str(file))


def test_a_comprehension_is_part_of_its_function(tmp_path: Path) -> None:
    looping = "def hook(): return [call() for _ in 'a'][0]"
    assert origin_of(looping, tmp_path / "1/app.py") == origin_of(HOOK, tmp_path / "2/app.py")


def test_twins_without_a_file_differ() -> None:
    first, second, again = (origin_of(TWINS.format(number), "<string>") for number in (0, 1, 0))
    assert first == again != second
