"""Drives Debian's Firefox through Marionette, its built-in WebDriver server.

Playwright needs its own build of Firefox: with Debian's, it fails to create a context. `FirefoxPage` has the
few methods of Playwright's `Page` that the editor's tests use, so that they run in both browsers.
"""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from tests.support.waiting import wait_until

PREFERENCES = {
    "marionette.port": 0,  # any free port, which Firefox writes into its profile
    "network.dns.disabled": True,  # so that Firefox can't reach Mozilla's services
    "dom.events.testing.asyncClipboard": True,
}
KEYS = {"Backspace": "\ue003", "Enter": "\ue006", "Control": "\ue009", "Escape": "\ue00c", "End": "\ue010"}
NOT_YET = ("no such element", "element not interactable", "stale element reference")


class WebDriverError(Exception):
    """Its arguments are WebDriver's error code and the message."""


class FirefoxPage:
    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.keyboard = self
        self._receive()  # the greeting
        self._call("NewSession")

    def goto(self, url: str) -> None:
        self._call("Navigate", url=url)

    def evaluate(self, expression: str) -> Any:
        return self._call("ExecuteScript", script=f"return ({expression})")["value"]

    def click(self, xpath: str) -> None:
        def clicked() -> bool:
            try:
                (element,) = self._call("FindElement", using="xpath", value=xpath)["value"].values()
                self._call("ElementClick", id=element)
            except WebDriverError as error:
                if error.args[0] not in NOT_YET:
                    raise
                return False
            return True

        wait_until(clicked, xpath)

    def press(self, combination: str) -> None:
        keys = [KEYS.get(name, name) for name in combination.split("+")]
        self._send_keys([*(("keyDown", key) for key in keys), *(("keyUp", key) for key in reversed(keys))])

    def type(self, text: str) -> None:
        keys = text.replace("\n", KEYS["Enter"])
        self._send_keys([(action, key) for key in keys for action in ("keyDown", "keyUp")])

    def _send_keys(self, events: list[tuple[str, str]]) -> None:
        actions = [{"type": action, "value": key} for action, key in events]
        self._call("PerformActions", actions=[{"type": "key", "id": "keyboard", "actions": actions}])

    def _call(self, command: str, **parameters: object) -> Any:
        message = json.dumps([0, 1, f"WebDriver:{command}", parameters]).encode()
        self._stream.write(b"%d:%s" % (len(message), message))
        self._stream.flush()
        _, _, error, result = self._receive()
        if error:
            raise WebDriverError(error["error"], error["message"])
        return result

    def _receive(self) -> Any:
        """A message is its length in decimal digits, a colon, and JSON."""
        length = b""
        while (byte := self._stream.read(1)).isdigit():
            length += byte
        return json.loads(self._stream.read(int(length)))


@contextmanager
def firefox(profile: Path) -> Iterator[FirefoxPage]:
    lines = (f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))
    port_file = profile / "MarionetteActivePort"
    command = ["firefox-esr", "--headless", "--marionette", "--no-remote", "--profile", str(profile)]
    with subprocess.Popen(command) as process:
        try:
            port = wait_until(lambda: port_file.exists() and port_file.read_text(), "Firefox did not start")
            with socket.create_connection(("127.0.0.1", int(port))) as peer, peer.makefile("rwb") as stream:
                yield FirefoxPage(stream)
        finally:
            process.terminate()
