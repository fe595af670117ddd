"""`--file` writes to what its path names."""

import os
from pathlib import Path

import click
import pytest

from cluster.commands.output import writing_to


def save(path: Path, *, fails: bool = False) -> None:
    with writing_to(path) as write:
        write(b"new")
        if fails:
            raise KeyError


def test_a_link_stays_and_its_target_changes_only_on_success(tmp_path: Path) -> None:
    (link := tmp_path / "link").symlink_to("real")
    save(link)
    assert (tmp_path / "real").read_bytes() == b"new"
    link.write_bytes(b"old")
    with pytest.raises(KeyError):
        save(link, fails=True)
    assert (link.read_bytes(), sorted(os.listdir(tmp_path))) == (b"old", ["link", "real"])
    save(link)
    assert (link.is_symlink(), link.read_bytes()) == (True, b"new")


def test_hard_links_keep_the_old_content_with_a_warning(tmp_path: Path, capsys) -> None:
    (path := tmp_path / "today").write_bytes(b"old")
    (link := tmp_path / "yesterday").hardlink_to(path)
    save(path)
    assert (path.read_bytes(), link.read_bytes()) == (b"new", b"old")
    assert "hard links keep the old content" in capsys.readouterr().err
    save(path)
    assert not capsys.readouterr().err


def test_a_loop_of_links_is_an_error(tmp_path: Path) -> None:
    (link := tmp_path / "link").symlink_to("link")
    with pytest.raises(click.ClickException, match="symbolic links"):
        save(link)


def test_a_named_pipe_gets_the_bytes(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        save(pipe)
        assert (pipe.is_fifo(), reader.read()) == (True, b"new")


def test_a_file_that_the_shell_has_opened_is_continued(tmp_path: Path) -> None:
    with (log := tmp_path / "log").open("ab", buffering=0) as file:
        file.write(b"<")
        save(Path(f"/dev/fd/{file.fileno()}"))
        file.write(b">")
    assert log.read_bytes() == b"<new>"


@pytest.mark.parametrize("mode", [0o600, 0o755])
def test_a_file_keeps_its_mode_and_its_neighbours(tmp_path: Path, mode: int) -> None:
    (path := tmp_path / "file").touch()
    path.chmod(mode)
    (neighbour := tmp_path / "file.partial").write_bytes(b"mine")
    save(path)
    assert (path.stat().st_mode & 0o777, neighbour.read_bytes()) == (mode, b"mine")
