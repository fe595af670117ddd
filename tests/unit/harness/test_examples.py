"""How examples are extracted from a page, and how their output is matched."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.documentation.examples import Example, Failed, Shell, examples, output_matches

PAGE = """\
# A page

```sh
one 'a # b'
two \\
  more

three '{
  "a": 1}'
```

```output
first
second
```

<!-- not run: it needs a second machine -->
```sh
four
```

1. In a list:

    ```sh
    five
    ```

```text
not run
```

```python
print(1 + 1)  # 2
print("x")
for each in "ab":
    print(each)  # a …
```
"""


def test_commands_and_programs_are_extracted_with_their_output() -> None:
    program = 'print(1 + 1)  # 2\nprint("x")\nfor each in "ab":\n    print(each)  # a …\n'
    assert list(examples(PAGE)) == [
        Example(4, "one 'a # b'", None, block=4, ends_block=False),
        Example(5, "two \\\n  more", None, block=4, ends_block=False),
        Example(8, "three '{\n  \"a\": 1}'", "first\nsecond", block=4),
        Example(25, "five", None, block=25),
        Example(33, program, "2\na …", program=True),
    ]


@pytest.mark.parametrize(
    ("expected", "output", "matches"),
    [
        ("world", "world\n", True),
        ("world", "worlds\n", False),
        ("w…d", "wild and\n", True),
        ("a\n…\nz", "a\nb\nc\nz\n", True),
        ("a\n…\nz", "a\nz", True),
        ("a\n…", "a\n", True),
        ("a\n…\nz", "a\nb\n", False),
        ("a.c", "abc", False),
        ("a    b", "a\tb\n", True),
        ("a b", "ab", False),
        ("", "", True),
        ("", "something", False),
    ],
)
def test_output_matching(expected: str, output: str, matches: bool) -> None:
    assert output_matches(expected, output) is matches


@pytest.mark.needs("zsh")
def test_zsh_reads_commands_as_if_they_were_pasted(tmp_path: Path) -> None:
    with Shell(tmp_path, {}, "zsh") as shell:
        assert shell.run("echo a # b")[:2] == (0, "a # b\n")
        assert shell.run("echo http://host/kv?limit=1")[0] != 0
        assert shell.run("echo 'http://host/kv?limit=1'")[0] == 0


@pytest.mark.parametrize("program", ["bash", pytest.param("zsh", marks=pytest.mark.needs("zsh"))])
def test_shell_keeps_its_variables_and_reports_failures(program: str, tmp_path: Path) -> None:
    with Shell(tmp_path, {"HERE": "there"}, program) as shell:
        assert shell.run("A=1; cat; echo $HERE")[:2] == (0, "there\n")
        assert shell.check(Example(1, "printf %s $A", "1")) == "1"
        assert shell.run("echo no >&2; false") == (1, "", "no\n")
        with pytest.raises(Failed, match=r"line 7: false\nexit code 1"):
            shell.check(Example(7, "false", None))
        with pytest.raises(Failed, match=r"should print\n1\nand printed\n2"):
            shell.check(Example(7, "echo 2", "1"))
        with pytest.raises(Failed, match="did not end in time"):
            shell.run("sleep 100", timeout_s=0.2)
    assert list(tmp_path.iterdir()) == []


def test_output_is_that_of_the_last_commands_of_one_block(tmp_path: Path) -> None:
    def run(output: str) -> None:
        page = f"```sh\necho a\n```\n```sh\necho b\nprintf c\ntrue\necho d\n```\n```output\n{output}\n```"
        with Shell(tmp_path, {}) as shell:
            for example in examples(page):
                shell.check(example)

    for right in ("b\nc\nd", "c\nd", "d"):
        run(right)
    for wrong in ("a\nb\nc\nd", "b\nd", "c"):
        with pytest.raises(Failed, match="should print"):
            run(wrong)
