"""The long-running examples. `test_long_running_examples.py` checks that none is missing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.applications.deployment import Instance


@dataclass(frozen=True)
class Application:
    """`command` and `files` are on the `page`. `works` looks for the effects of `Deployment.submit_work`."""

    name: str
    page: str
    command: str
    files: tuple[str, ...]
    works: Callable[[Instance], object]
    holds_lock: bool = False


def _serves(app: Instance) -> bool:
    """Sends several requests, so that one healthy worker is unlikely to hide another."""
    return all(app.marker in app.request("/") for _ in range(4)) and "order" in app.request("/orders", b"")


def _has_printed(app: Instance) -> bool:
    return app.marker in app.read("output")


_PRODUCTION = "guide/client-in-production.md"
_COMMANDS = "guide/watches-leases-locks.md"
EMBEDDED_MEMBERS = ("a", "b", "c")
QUEUES = ("shop/letters", "shop/mail", "shop/sms")  # On a shared queue, one worker could take every job.

APPLICATIONS = (
    Application(
        "fastapi",
        _PRODUCTION,
        "ADDRESS=127.0.0.1:8000 uvicorn api:app --port 8000",
        ("api.py",),
        lambda app: app.has_written(f"shop/services/api/127.0.0.1:{app.port}") and _serves(app),
    ),
    Application(
        "flask",
        _PRODUCTION,
        "gunicorn --workers 2 --bind 127.0.0.1:8000 counting:app",
        ("counting.py", "gunicorn.conf.py"),
        _serves,
    ),
    Application(
        "celery",
        _PRODUCTION,
        "celery --app tasks worker --concurrency 2",
        ("tasks.py",),
        lambda app: app.has_written(f"shop/invoices/anna/{app.marker}"),
        holds_lock=True,
    ),
    Application(
        "scheduler",
        _PRODUCTION,
        "python scheduler.py",
        ("scheduler.py",),
        lambda app: app.has_written("shop/ticks"),
        holds_lock=True,
    ),
    Application("render", _PRODUCTION, "python render.py ./reload.sh", ("render.py",), _has_printed),
    Application(
        "watch", _COMMANDS, "raftkv watch --prefix shop/config/ --initial --retry-forever", (), _has_printed
    ),
    Application(
        "queue-work",
        _COMMANDS,
        "raftkv queue work shop/letters --retry-forever -- ./send.sh",
        (),
        _has_printed,
    ),
    Application(
        "elect",
        _COMMANDS,
        "raftkv elect shop/primary --retry-forever -- ./primary.sh",
        (),
        lambda app: f"{app.marker} {app.admin.lock_holder('shop/primary')['token']}\n" in app.read("output"),
        holds_lock=True,
    ),
    Application(
        "register",
        "guide/recipes.md",
        "sh register.sh shop/services/web/host-a 10.0.0.7:80",
        ("register.sh",),
        lambda app: app.has_written("shop/services/web/host-a"),
    ),
    Application(
        "greeter",
        "getting-started/tutorial.md",
        "python greeter.py 127.0.0.1:8430",
        ("greeter.py",),
        lambda app: app.has_written("greeter/worker") and _serves(app),
        holds_lock=True,
    ),
    Application("python-worker", "guide/work-queues.md", "python worker.py", ("worker.py",), _has_printed),
    Application("curl-worker", "guide/work-queues.md", "sh worker.sh", ("worker.sh",), _has_printed),
    # These form a cluster of their own, which has no tokens, certificates or backups.
    *(
        Application(
            name,
            "guide/embed-in-python.md",
            "python app.py $name",
            ("app.py",),
            lambda app: '"leader": "' in app.request("/"),
            holds_lock=True,
        )
        for name in EMBEDDED_MEMBERS
    ),
)

# The manual leaves these scripts to the reader.
USER_SCRIPTS = {
    "reload.sh": "cat config.json",
    "send.sh": "cat",
    "primary.sh": 'while true; do echo "$(cat ../marker) $RAFTKV_LOCK_TOKEN"; sleep 0.5; done',
}
