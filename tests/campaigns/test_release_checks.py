"""`scripts/soak --release` reports a pass only for the code that was tested."""

import signal
import subprocess
import sys

import pytest

from tests.campaigns import release_checks, soak
from tests.campaigns.release_checks import EVERYTHING, Check, checks, state

pytestmark = pytest.mark.needs("git history")

COMMIT = "git add -A && git -c user.name=a -c user.email=a@example.com commit -qm change"


def shell(script):
    return subprocess.check_output(script, shell=True, cwd=soak.ROOT, text=True)


def check(name, script="true", **fields):
    return Check(name, ["sh", "-ec", f"echo {name} >>build/ran; echo 1 passed; {script}"], **fields)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs checks in a new repository, and returns the exit code and the names of those that started."""
    monkeypatch.setattr(soak, "ROOT", tmp_path)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    shell("git init -q && mkdir -p build raftkv scripts/requirements && echo build >.gitignore")
    shell(f"touch raftkv/a.py && ln -s /usr/bin/true scripts/requirements/install-programs && {COMMIT}")

    def run(listed, *arguments):
        monkeypatch.setattr(release_checks, "checks", lambda: listed)
        (tmp_path / "build/ran").write_text("")
        return release_checks.main(arguments), (tmp_path / "build/ran").read_text().split()

    return run


def test_a_check_does_not_inherit_the_signal_that_nohup_ignores(run):
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert run([check("hangup", "trap 'exit 0' HUP; kill -HUP $$; exit 1")]) == (0, ["hangup"])
    finally:
        signal.signal(signal.SIGHUP, before)


def test_a_run_resumes_with_the_checks_that_have_not_passed(run, capsys):
    listed = [check("first"), check("broken", "test -e build/fixed"), check("last")]
    assert run(listed, "--list") == (1, [])
    assert run(listed, "--only", "f*") == (0, ["first"])
    assert run(listed) == (1, ["broken", "last"])
    shell("touch build/fixed")
    assert run(listed) == (0, ["broken"])
    capsys.readouterr()
    assert run(listed, "--list") == (0, [])
    assert capsys.readouterr().out.count(shell("git rev-parse HEAD")[:8]) == 3


@pytest.mark.parametrize(
    ("path", "outdated"),
    [("CHANGELOG.md", ["ci"]), ("raftkv/a.py", ["ci", "seeds"]), ("raftkv/new.py", ["ci", "seeds"])],
)
def test_a_pass_counts_until_its_inputs_change(run, path, outdated):
    listed = [check("ci", inputs=EVERYTHING), check("seeds")]
    run(listed)
    shell(f"echo change >{path}")
    assert [each.name for each in listed if state(each) == "outdated"] == outdated
    shell(COMMIT)
    assert run(listed) == (0, outdated)


def test_a_pass_does_not_count_for_another_command(run):
    run([check("seeds", "echo 1")])
    assert state(check("seeds", "echo 2")) == "outdated"


@pytest.mark.parametrize(
    ("before", "during"), [("touch new", "rm new"), ("true", "touch new"), ("true", f"touch new; {COMMIT}")]
)
def test_a_changed_checkout_is_not_recorded(run, before, during):
    shell(before)
    with pytest.raises(SystemExit, match="change"):
        run([check("seeds", during)])
    assert state(check("seeds", during)) == "not run"


@pytest.mark.parametrize(
    ("only", "expected"), [("test_", "passed"), ("skips", "FAILED: its tests were skipped")]
)
def test_a_check_does_not_pass_if_all_its_tests_are_skipped(run, tmp_path, monkeypatch, only, expected):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    tests = "import pytest\ndef test_runs(): pass\ndef test_skips(): pytest.skip('1 passed')"
    (tmp_path / "build/test_it.py").write_text(tests)
    (tmp_path / "build/pytest.ini").touch()
    suite = Check("suite", [sys.executable, "-m", "pytest", "-qra", "build/test_it.py", "-k", only])
    run([suite])
    assert state(suite) == expected


@pytest.mark.parametrize(
    ("only", "expected"), [("passes", "passed"), ("not fails", "not run"), ("test_", "FAILED")]
)
def test_one_test_that_could_not_run_prevents_a_pass(run, tmp_path, monkeypatch, request, only, expected):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath))
    (tmp_path / "build/test_it.py").write_text(
        "import pytest\ndef test_passes(): pass\ndef test_fails(): assert False\n"
        "@pytest.mark.needs('absent-emulator')\ndef test_image(): pass"
    )
    (tmp_path / "build/pytest.ini").touch()
    options = ["-p", "tests.support.groups", "--no-skips", "build/test_it.py", "-k", only]
    suite = Check("suite", [sys.executable, "-m", "pytest", *options])
    code, _ = run([suite])
    assert (state(suite).partition(":")[0], code == 0) == (expected, expected == "passed")
    log = (tmp_path / "build/release-checks/suite.log").read_text()
    assert ("test_image (Skipped: needs absent-emulator)" in log) == (expected != "passed")


def test_a_misspelled_name_is_rejected(run):
    with pytest.raises(SystemExit, match="2"):
        run([check("ci")], "--only", "ci", "--only", "sedes")


def test_the_pieces_add_up():
    listed = list(checks())

    def total(flag):
        return sum(
            float(each.command[each.command.index(flag) + 1]) for each in listed if flag in each.command
        )

    assert total("--seeds") >= 2000
    assert total("--minutes") >= 20
    assert len({each.name for each in listed}) == len(listed)


def test_the_checks_name_existing_paths():
    words = {word for each in checks() for word in each.command if word.startswith(("tests/", "scripts/"))}
    paths = {*release_checks.PRODUCT, *(word.partition("::")[0] for word in words)}
    assert [path for path in paths if not (soak.ROOT / path).exists()] == []
