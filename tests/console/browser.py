"""Playwright drives Debian's Chromium, because it cannot download its own browser everywhere."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Page, sync_playwright

CHROMIUM = shutil.which("chromium")

# Whenever the machine gains or loses an address, as when a container starts, Chromium fails its pending
# requests with ERR_NETWORK_CHANGED, even those to loopback. Without a routing socket it sees no such change.
NO_ROUTING_SOCKET = """
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <linux/netlink.h>
#include <unistd.h>

int socket(int domain, int type, int protocol) {
    if (domain == AF_NETLINK && protocol == NETLINK_ROUTE) {
        errno = EAFNOSUPPORT;
        return -1;
    }
    return syscall(SYS_socket, domain, type, protocol);
}
"""


def sign_in(page: Page, token: str | None) -> None:
    assert token is not None
    page.get_by_role("textbox", name="Token").fill(token)
    page.get_by_role("button", name="Sign in").click()


def choose_from_menu(page: Page, action: str) -> None:
    page.get_by_role("button", name="More", exact=True).click()
    page.get_by_role("button", name=action).click()


def visit(page: Page, view: str) -> None:
    """A real click waits for several frames, which are expensive without a GPU."""
    page.locator(f'nav [href="#/{view.lower()}"]:visible').dispatch_event("click")
    page.locator(f"{view.lower()}-view:defined").wait_for()


@contextmanager
def chromium() -> Iterator[Browser]:
    """No other event loop can run in this thread while the browser is open."""
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        library = f"{directory}/no_routing_socket.so"
        compiler = ["gcc", "-shared", "-fPIC", "-x", "c", "-o", library, "-"]
        subprocess.run(compiler, input=NO_ROUTING_SOCKET, text=True, check=True)
        environment = {**os.environ, "LD_PRELOAD": library}
        browser = playwright.chromium.launch(executable_path=CHROMIUM, env=environment)
        yield browser
        browser.close()
