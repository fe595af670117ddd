"""A forked child lets go of the node's sockets, and of no others."""

from __future__ import annotations

import os
import socket
import stat
from contextlib import ExitStack
from pathlib import Path

from raftkv.embedded.forks import release_descriptors
from raftkv.embedded.settings import load_settings


def test_an_extra_api_port_is_released(tmp_path: Path) -> None:
    with ExitStack() as stack:
        extra, unrelated = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        extra.setblocking(False)
        unrelated.setblocking(False)
        host, port = extra.getsockname()
        settings = {"data_dir": tmp_path, "extra_api": f"{host}:{port}"}

        release_descriptors(load_settings(settings, {}, None, stack))

        assert not stat.S_ISSOCK(os.fstat(extra.fileno()).st_mode)
        assert stat.S_ISSOCK(os.fstat(unrelated.fileno()).st_mode)
