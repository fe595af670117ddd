"""ShellCheck and Biome accept every shell and JavaScript file that was added after 0.6.0."""

import re
import subprocess

import pytest

from tests.releases.history import ROOT, files_of, release_of
from tests.support.needs import find_program

pytestmark = pytest.mark.needs("git history", "shellcheck", "biome")

LAST_UNLINTED = release_of("0.6.0")


def findings(path):
    if path.suffix in (".js", ".mjs", ".cjs"):
        command = [find_program("biome"), "lint", "--error-on-warnings"]
    elif path.suffix == ".sh" or re.match(rb"#!.*\b(ba)?sh\b", path.read_bytes()):
        command = [find_program("shellcheck"), "--external-sources"]
    else:
        return ""
    result = subprocess.run([*command, path.name], cwd=path.parent, capture_output=True, text=True)
    return f"{path}:\n{result.stdout}{result.stderr}" if result.returncode else ""


def test_new_files_have_no_findings():
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    older = {name.replace("raftkv/console/", "raftkv/api/console/") for name in files_of(LAST_UNLINTED)}
    added = (ROOT / name for name in sorted(set(tracked) - older))
    report = "".join(findings(path) for path in added if path.is_file())
    assert not report, report


@pytest.mark.parametrize(
    ("name", "correct", "wrong"),
    [
        ("script", '#!/bin/bash\nls "$1"\n', "#!/bin/bash\nls $1\n"),
        ("view.js", "export const used = 1;\n", "const unused = 1;\nexport {};\n"),
    ],
)
def test_each_linter_finds_a_mistake(tmp_path, name, correct, wrong):
    for source in (correct, wrong):
        (tmp_path / name).write_text(source)
        assert bool(findings(tmp_path / name)) == (source == wrong)
