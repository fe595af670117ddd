"""`raftkv lock`, `elect` and `queue work` keep a command and its children from outliving the claim."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.commands.coordination import process_tree
from raftkv.client import SyncClient
from raftkv.testing import raftkv_node, raftkv_settings
from tests.support.waiting import HANG_S, wait_until

__all__ = ["raftkv_node", "raftkv_settings"]

pytestmark = pytest.mark.needs("linux")

# The long TTL tolerates a busy machine, and frequent renewals still reveal a revoked lease quickly.
RAFTKV = """
import sys
from cluster import cli
from cluster.commands.coordination import supervisor
from raftkv.client import coordination, queues
coordination.KEEPALIVES_PER_TTL = queues.KEEPALIVES_PER_TTL = 3000
supervisor.KILL_AFTER_S = supervisor.FINISH_S = float(sys.argv.pop(1))
cli.main()
"""
# Runs a script on the terminal in argv[1]. It shares its process group with raftkv, and must survive.
ON_TERMINAL = """
import os, sys
os.login_tty(int(sys.argv[1]))
script = ["sh", "-c", '"$@"; exit $?', *sys.argv[1:]]
os.execvp("sh", ["sh", "-mc", '"$@"; exit $?', "shell", *script])
"""
# After SIGTERM, this child cleans up until the test lets it finish.
CHILD = """
trap 'echo >> terminated; until [ -e finish ]; do sleep 0.05; done; exit' TERM
echo $$ > new; mv new child
while true; do sleep 0.05; done
"""
SLEEPER = 'import os, time; print(os.getpid(), file=open("child", "w"), flush=True); time.sleep(600)'
AWAIT_CHILD = "until [ -e child ]; do sleep 0.05; done"
WORK = "queue work --count 1"
# This logger writes only after its input has ended, and takes its time.
LOGGER = """exec > >(echo > logging; text=$(cat); sleep 0.3; echo "$text" > log) 2>&1
until [ -e logging ]; do sleep 0.05; done"""
# Once the child runs, the latest renewal is older than --ttl by the holder's clock.
OUTAGE = """
import os
from raftkv.system.clock import now_s
coordination.now_s = lambda: now_s() + 301 * os.path.exists("child")
"""
# As with hidepid, /proc lists none of the command's processes.
HIDDEN = """
from cluster.commands.coordination import process_tree
process_tree.has_proc = lambda: False
"""
# The command starts on a terminal, and so shares our process group. Then the terminal is closed.
HUNG_UP = """
supervisor.is_in_foreground = lambda answers=iter([True]): next(answers, False)
"""
# Adds a byte to a file whenever raftkv polls the command, looks for its processes or signals one of them.
COUNTS_POLLS = """
def counted(function, name):
    def call(*arguments, **options):
        with open(name, "a") as file:
            file.write(".")
        return function(*arguments, **options)
    return call
supervisor._Child.wait = counted(supervisor._Child.wait, "command")
supervisor._Child.processes = counted(supervisor._Child.processes, "processes")
supervisor._signal = counted(supervisor._signal, "sent")
"""
REPEATS_WITHIN = """
from cluster.commands.coordination import drain
drain.REPEAT_S = {}
"""


class Holder:
    """A raftkv process that runs a script."""

    def __init__(self, directory: Path, client: SyncClient) -> None:
        self.directory, self.client = directory, client
        self.keyboard, self.terminal = os.openpty()
        (directory / "child.sh").write_text(CHILD)

    def start(
        self,
        command: str,
        script: str,
        *,
        terminal: bool = False,
        grace_s: float = HANG_S,
        renews: bool = True,
        setup: str = "",
        shell: str = "sh",
        caller: str = "",
    ) -> None:
        """`setup` is Python code for the raftkv process. `caller` is a bash script that runs it as "$@"."""
        self.client.queue("name").put(b"x" * 200_000)  # This exceeds the capacity of a pipe.
        program = RAFTKV if renews else RAFTKV.replace("= 3000", "= 1")
        program = program.replace("cli.main()", f"{setup}\ncli.main()")
        words = [sys.executable, "-c", program, str(grace_s), *command.split(), "name", "--ttl=300"]
        words += ["--timeout=100", "--", shell, "-c", f"echo $PPID > raftkv.pid; {script}"]
        if caller:
            words = ["bash", "-c", caller, "bash", *words]
        if terminal:
            words = [sys.executable, "-c", ON_TERMINAL, str(self.terminal), *words]
        self.process = subprocess.Popen(
            words, cwd=self.directory, pass_fds=[self.terminal], start_new_session=not terminal
        )

    def read(self, name: str) -> str:
        path = self.directory / name
        return wait_until(lambda: path.exists() and path.read_text(), name)

    def signal(self, number: int) -> None:
        self.read("child")
        os.kill(int(self.read("raftkv.pid")), number)

    def await_polls(self, name: str) -> None:
        before = len(self.read(name))
        wait_until(lambda: len(self.read(name)) > before + 3, "several polls")

    def claims(self) -> list[str]:
        return [item.lease for item in self.client.list("name/") if item.lease]

    def revoke(self) -> None:
        self.read("child")
        self.client.end_lease(self.claims()[0])

    def child_runs(self) -> bool:
        return is_running(int(self.read("child")))


def is_running(pid: int) -> bool:
    """An orphan can remain as a zombie, because the first process of a container may never reap it."""
    return any(process.pid == pid for process in process_tree.read_proc())


@pytest.fixture
def holder(tmp_path: Path, raftkv_node) -> Iterator[Holder]:
    holder = Holder(tmp_path, raftkv_node.client)
    yield holder
    holder.process.kill()
    holder.process.wait()
    with suppress(OSError):
        os.kill(int((tmp_path / "child").read_text()), signal.SIGKILL)
    os.close(holder.keyboard)
    os.close(holder.terminal)


@pytest.mark.parametrize(
    ("command", "script", "terminal", "number"),
    [
        ("lock", "sh child.sh; true", False, signal.SIGTERM),
        ("elect", "sh child.sh; true", True, signal.SIGTERM),
        ("lock", "(setsid sh child.sh &); sleep 600", False, signal.SIGUSR1),
        ("queue work", "sh child.sh; true", False, signal.SIGTERM),
        ("queue work", "trap 'exit 0' HUP; setsid sh child.sh & wait", False, signal.SIGHUP),
    ],
)
def test_after_a_signal_the_claim_outlasts_every_child(holder, command, script, terminal, number) -> None:
    holder.start(command, script, terminal=terminal)
    holder.signal(number)
    holder.read("terminated")
    assert holder.claims()
    (holder.directory / "finish").touch()
    assert holder.process.wait(HANG_S) == 128 + number
    assert (holder.claims(), holder.child_runs(), holder.read("terminated")) == ([], False, "\n")
    with holder.client.queue("name").take(timeout_s=0) as job:
        assert job.id == 1


@pytest.mark.parametrize(
    ("command", "terminal", "code"), [("lock", False, 6), ("elect", True, 6), (WORK, False, 0)]
)
def test_a_lost_claim_kills_even_a_detached_child_that_does_not_exit(holder, command, terminal, code) -> None:
    holder.start(command, "(setsid sh child.sh &); sleep 600; touch after", terminal=terminal, grace_s=0.2)
    holder.revoke()
    assert holder.process.wait(HANG_S) == code
    assert not holder.child_runs()
    assert not (holder.directory / "after").exists()


@pytest.mark.parametrize(
    ("command", "launcher", "code", "survives"),
    [
        ("lock", "setsid", 0, True),
        ("lock", "setsid", 3, True),
        ("lock --stop-children", "", 0, False),
        (WORK, "timeout 600", 3, False),
    ],
)
def test_a_command_that_exits_may_leave_a_server(holder, command, launcher, code, survives, capfd) -> None:
    holder.start(command, f"{launcher} sh child.sh & {AWAIT_CHILD}; exit {code}", grace_s=0)
    assert holder.process.wait(HANG_S) == (0 if command == WORK else code)
    assert holder.child_runs() == survives
    assert "waiting" not in capfd.readouterr().err


WAITING = "waiting for the processes that the command left running"
KEEPS_ERRORS = 'exec "$@" 2> errors'


@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize(
    ("command", "script"),
    [("lock", "sh child.sh &"), ("elect", "timeout 600 sh child.sh &"), (WORK, "echo > >(sh child.sh);")],
)
def test_the_claim_is_held_until_the_work_of_a_successful_command_ends(
    holder: Holder, command: str, script: str, terminal: bool
) -> None:
    options = {"shell": "bash", "setup": COUNTS_POLLS, "caller": KEEPS_ERRORS, "grace_s": 0}
    holder.start(command, f"{script} {AWAIT_CHILD}", terminal=terminal, **options)
    wait_until(lambda: WAITING in holder.read("errors"), "the message")
    holder.await_polls("processes")
    assert (len(holder.claims()) > 0, (holder.directory / "sent").exists()) == (True, False)
    os.kill(child := int(holder.read("child")), signal.SIGKILL)
    assert (holder.process.wait(HANG_S), holder.claims()) == (0, [])
    (message,) = [line for line in holder.read("errors").splitlines() if WAITING in line]
    assert (f"{child} sh" in message, "setsid" in message) == (True, True)
    assert len(list(holder.client.queue("name").jobs())) == (command != WORK)


@pytest.mark.parametrize(
    ("command", "number", "code"),
    [
        ("lock", signal.SIGTERM, 143),
        ("lock", signal.SIGHUP, 129),
        ("lock", None, 6),
        (WORK, signal.SIGTERM, 143),
        (WORK, None, 0),
        ("queue work --drain 1ms", signal.SIGTERM, 143),
    ],
)
def test_a_run_whose_remaining_work_is_stopped_is_no_success(holder: Holder, command, number, code) -> None:
    holder.start(command, f"touch finish; sh child.sh & {AWAIT_CHILD}", caller=KEEPS_ERRORS)
    wait_until(lambda: WAITING in holder.read("errors"), "the message")
    if number is None:
        holder.revoke()
    else:
        holder.signal(number)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (code, False)
    assert len(list(holder.client.queue("name").jobs())) == 1


@pytest.mark.parametrize("command", ["lock", WORK])
def test_the_sleep_of_a_killed_timeout_is_stopped_without_a_wait(holder: Holder, command: str) -> None:
    sleep = "sh -c 'echo $$ > new; mv new child; exec sleep 600'"
    holder.start(command, f"({sleep}; touch late) & {AWAIT_CHILD}; kill $!")
    assert (holder.process.wait(HANG_S), holder.child_runs(), holder.claims()) == (0, False, [])


def test_work_that_follows_a_sleep_is_awaited(holder: Holder) -> None:
    sleep = "sh -c 'echo $$ > new; mv new child; exec sleep 600'"
    holder.start("lock", f"({sleep}; echo done > late) & {AWAIT_CHILD}", caller=KEEPS_ERRORS)
    wait_until(lambda: WAITING in holder.read("errors"), "the message")
    os.kill(int(holder.read("child")), signal.SIGKILL)
    assert (holder.process.wait(HANG_S), holder.read("late")) == (0, "done\n")


def test_ctrl_c_interrupts_the_wait_for_remaining_work(holder: Holder) -> None:
    caller = (
        f'exec setsid --ctty --wait bash -c \'"$@" 2> errors; touch after\' bash "$@" <&{holder.terminal}'
    )
    holder.start("lock", f"touch finish; trap '' HUP; sh child.sh & {AWAIT_CHILD}", caller=caller)
    wait_until(lambda: WAITING in holder.read("errors"), "the message")
    os.write(holder.keyboard, b"\x03")
    holder.process.wait(HANG_S)
    assert (holder.child_runs(), holder.claims(), (holder.directory / "after").exists()) == (False, [], False)


def test_a_draining_worker_finishes_the_remaining_work_of_its_job(holder: Holder) -> None:
    options = {"setup": COUNTS_POLLS, "caller": KEEPS_ERRORS}
    holder.start("queue work --drain 1h", f"sh child.sh & {AWAIT_CHILD}", **options)
    wait_until(lambda: WAITING in holder.read("errors"), "the message")
    holder.signal(signal.SIGTERM)
    holder.await_polls("processes")
    os.kill(int(holder.read("child")), signal.SIGKILL)
    assert (holder.process.wait(HANG_S), list(holder.client.queue("name").jobs())) == (0, [])


@pytest.mark.parametrize(
    ("command", "script", "terminal"),
    [
        ("lock", "sh child.sh; touch after", False),
        ("lock", "(env -i sh child.sh &); sleep 600", False),
        ("elect", "(timeout 600 sh child.sh &); sleep 600", False),
        ("lock", "trap '' HUP; (sh child.sh &); sleep 600", True),
        (WORK, "exec env -i setsid --wait sh child.sh", False),
        (WORK, "env -i sh child.sh &", False),
    ],
)
def test_the_command_dies_with_raftkv(holder: Holder, command: str, script: str, terminal: bool) -> None:
    holder.start(command, script, terminal=terminal, grace_s=0.2, caller=KEEPS_ERRORS)
    if script.endswith("&"):
        wait_until(lambda: WAITING in holder.read("errors"), "the message")
    holder.signal(signal.SIGKILL)
    wait_until(lambda: not holder.child_runs(), "the end of the child")
    assert not (holder.directory / "after").exists()


def test_a_killed_worker_spares_its_caller_and_earlier_daemons(holder: Holder) -> None:
    holder.client.queue("name").put("")
    first = "setsid sh -c 'echo $$ > daemon; exec sleep 600' &"
    script = f"if [ $RAFTKV_JOB_ID = 1 ]; then {first} else touch finish; sh child.sh; fi"
    holder.start("queue work", script, caller='"$@"; sleep 600 & echo $! > step; wait')
    holder.signal(signal.SIGKILL)
    wait_until(lambda: not holder.child_runs(), "the end of the child")
    assert (holder.read("terminated"), holder.process.poll()) == ("\n", None)
    for pid in (int(holder.read(name)) for name in ("daemon", "step")):
        assert is_running(pid)
        os.kill(pid, signal.SIGKILL)


def test_a_failed_job_does_not_stop_the_server_of_an_earlier_one(holder: Holder) -> None:
    holder.client.queue("name").put("")
    holder.start(
        "queue work --count 2", f"[ -e child ] && exit 1; setsid sh child.sh & {AWAIT_CHILD}", grace_s=0
    )
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (0, True)


@pytest.mark.parametrize(
    ("terminal", "number", "code"), [(False, signal.SIGTERM, 143), (True, signal.SIGINT, 0)]
)
def test_a_signal_ends_a_worker_whose_command_does_not_react(holder, terminal, number, code) -> None:
    holder.start("queue work", "trap 'exit 0' TERM; timeout 600 sh child.sh", terminal=terminal, grace_s=0)
    holder.signal(number)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (code, False)
    assert len(list(holder.client.queue("name").jobs())) == 1


def test_job_control_and_group_signals_reach_the_command_of_a_worker(holder: Holder) -> None:
    holder.start("queue work", "sh child.sh")
    assert os.getpgid(int(holder.read("child"))) == holder.process.pid


def test_a_reload_signal_does_not_cost_a_command_its_daemon(holder: Holder) -> None:
    holder.start("lock", "trap 'exit 0' USR1; setsid sh child.sh & wait", grace_s=0)
    holder.signal(signal.SIGUSR1)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (0, True)


def test_a_restarted_command_gets_the_terminal_back_from_a_killed_shell(holder: Holder) -> None:
    script = "[ -e child ] && exec head -1 > typed; set -m; sh child.sh; true"
    holder.start("lock --retry-forever", script, terminal=True, grace_s=0)
    holder.revoke()
    os.write(holder.keyboard, b"yes\n")
    assert (holder.process.wait(HANG_S), holder.read("typed")) == (0, "yes\n")


def test_an_interrupted_job_is_kept_even_if_its_script_exits_with_0(holder: Holder) -> None:
    holder.start("queue work", "trap 'wc -c > size; exit 0' TERM; touch finish; sh child.sh")
    holder.signal(signal.SIGTERM)
    assert holder.process.wait(HANG_S) == 128 + signal.SIGTERM
    assert (int(holder.read("size")), len(list(holder.client.queue("name").jobs()))) == (200_000, 1)


@pytest.mark.parametrize("command", ["lock", WORK])
def test_a_command_can_read_the_terminal(holder: Holder, command: str) -> None:
    holder.start(command, "head -1 /dev/tty > typed", terminal=True)
    os.write(holder.keyboard, b"yes\n")
    assert (holder.process.wait(HANG_S), holder.read("typed")) == (0, "yes\n")


def test_retry_forever_restarts_the_command_only_after_a_loss(holder: Holder) -> None:
    holder.start("elect --retry-forever", "[ -e child ] && exit 42; sh child.sh", grace_s=0)
    holder.revoke()
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (42, False)


@pytest.mark.parametrize(("option", "code"), [("--retry-forever", 42), ("", 1)])
def test_a_command_may_notice_the_loss_before_the_next_renewal(
    holder: Holder, option: str, code: int
) -> None:
    script = "[ -e child ] && exit 42; echo $$ > child; until [ -e finish ]; do sleep 0.05; done; exit 1"
    holder.start(f"elect {option}", script, renews=False)
    holder.revoke()
    (holder.directory / "finish").touch()
    assert holder.process.wait(HANG_S) == code


def test_retry_forever_does_not_restart_a_command_that_is_shutting_down(holder: Holder) -> None:
    holder.start("elect --retry-forever", "exec sh child.sh", grace_s=0)
    holder.signal(signal.SIGTERM)
    holder.read("terminated")
    holder.revoke()
    assert holder.process.wait(HANG_S) == 6


@pytest.mark.parametrize(("command", "code"), [("lock", 6), (WORK, 0)])
def test_in_an_outage_the_lease_covers_the_time_to_stop(holder: Holder, command: str, code: int) -> None:
    holder.start(command, "exec sh child.sh", setup=OUTAGE, grace_s=200)
    holder.read("terminated")
    assert holder.client.lease(holder.claims()[0])["ttl_ms"] > (300 + 200) * 1000
    (holder.directory / "finish").touch()
    assert holder.process.wait(HANG_S) == code


def test_after_an_outage_a_candidate_does_not_wait_for_its_own_lease(holder: Holder) -> None:
    holder.start("elect --retry-forever", "[ -e child ] && exit 42; sh child.sh", setup=OUTAGE, grace_s=0)
    assert holder.process.wait(HANG_S) == 42


@pytest.mark.parametrize(("command", "code"), [("lock", 6), (WORK, 0)])
def test_a_command_runs_until_the_key_of_its_claim_is_deleted(holder, command, code) -> None:
    setup = """
from raftkv.client import SyncClient
supervisor.KEEPALIVES_PER_TTL, ask = 3000, SyncClient.lock_holder
def counted(*arguments):
    with open("checks", "a") as file:
        file.write(".")
    return ask(*arguments)
SyncClient.lock_holder = counted
# An older node ignores the header with which a renewal asks about the key.
coordination._renewal = lambda lease, _, build=coordination._renewal: build(lease, {})
"""
    holder.start(command, "sh child.sh", setup=setup, grace_s=0)
    wait_until(lambda: len(holder.read("checks")) > 2, "several checks")
    assert holder.child_runs()
    holder.client.delete_prefix("name/")
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (code, False)


@pytest.mark.parametrize(
    ("command", "script"),
    [("lock", "sh child.sh; true"), ("lock", "setsid sh child.sh; true"), (WORK, "sh child.sh; true")],
)
def test_a_hidden_process_is_terminated_once_and_awaited(holder: Holder, command: str, script: str) -> None:
    holder.start(command, script, setup=HIDDEN)
    holder.revoke()
    holder.read("terminated")
    (holder.directory / "finish").touch()
    holder.process.wait(HANG_S)
    assert (holder.child_runs(), holder.read("terminated")) == (False, "\n")


@pytest.mark.parametrize(
    ("command", "code"),
    [("lock", 3), ("lock", 0), ("lock --stop-children", 3), (f"{WORK} --stop-children", 0)],
)
def test_a_logger_outlasts_its_script(holder: Holder, command: str, code: int, capfd) -> None:
    holder.start(command, f"{LOGGER}; echo last; exit {code}", shell="bash")
    assert (holder.process.wait(HANG_S), holder.read("log")) == (code, "last\n")
    assert "stopped" not in capfd.readouterr().err


@pytest.mark.parametrize(("command", "is_lost"), [("lock", False), (WORK, True)])
def test_a_logger_that_ignores_sigterm_records_the_stop(holder: Holder, command: str, is_lost: bool) -> None:
    logger = LOGGER.replace(">(", ">(trap '' TERM; ")
    holder.start(command, f"{logger}; trap 'echo last; exit 1' TERM; touch finish; sh child.sh", shell="bash")
    if is_lost:
        holder.revoke()
    else:
        holder.signal(signal.SIGTERM)
    holder.process.wait(HANG_S)
    assert (holder.directory / "log").read_text().endswith("last\n")


@pytest.mark.parametrize(
    ("redirection", "cleanup", "code"), [("", "env echo", 8), ("2>&1", "echo >&2", 7), ("2>&1", "yes", 8)]
)
def test_a_cleanup_may_write_a_little_to_a_dead_logger_of_stderr(
    holder: Holder, redirection, cleanup, code
) -> None:
    logger = (
        f"exec > >(echo $BASHPID > logger; exec cat) {redirection}; until [ -s logger ]; do sleep 0.05; done"
    )
    await_death = "while grep -qs '^State:.[^Z]' /proc/$(cat logger)/status; do sleep 0.05; done"
    script = f"{logger}; stop() {{ {await_death}; {cleanup} || exit 8; exit 7; }}; trap stop TERM"
    holder.start("lock", f"{script}; touch finish; sh child.sh", shell="bash")
    holder.signal(signal.SIGTERM)
    assert holder.process.wait(HANG_S) == code


def test_the_reader_of_a_data_pipe_is_not_spared_as_a_logger(holder: Holder) -> None:
    holder.start("lock", f"{LOGGER}; touch finish; sleep 600 | sh child.sh", shell="bash")
    holder.revoke()
    assert (holder.process.wait(HANG_S), holder.read("terminated")) == (6, "\n")


@pytest.mark.parametrize(
    ("command", "script", "number"),
    [
        ("lock", "sleep 600 2>&1 | sh publish", signal.SIGTERM),
        ("lock", "trap : TERM; sleep 600 | timeout 600 sh publish", signal.SIGTERM),
        ("lock", "exec > >(sh publish); exec sleep 600", signal.SIGHUP),
        ("lock", "trap : HUP; sleep 600 2>&1 | sh publish", signal.SIGHUP),
        ("lock", "trap : HUP; { echo; exec sleep 600; } | { read; exec setsid sh publish; }", signal.SIGHUP),
        ("elect", "{ echo header; sleep 600; } > >(sh publish)", None),
        (WORK, "sleep 600 2>&1 | sh publish", signal.SIGTERM),
        (WORK, "mkfifo pipe; sleep 600 5> pipe & sh publish < pipe; true", None),
    ],
)
def test_a_stopped_pipeline_publishes_nothing(holder: Holder, command, script, number) -> None:
    (holder.directory / "publish").write_text("echo $$ > child; while read line; do :; done; : > published")
    # A busy machine can interrupt raftkv between any two signals.
    setup = "import os, time; os.kill = lambda *call, kill=os.kill: (kill(*call), time.sleep(0.02))"
    holder.start(command, script, shell="bash", setup=setup, grace_s=1)
    if number is None:
        holder.revoke()
    else:
        holder.signal(number)
    holder.process.wait(HANG_S)
    assert (holder.child_runs(), (holder.directory / "published").exists()) == (False, False)


def test_a_shell_with_job_control_sees_its_step_end_and_not_pause(holder: Holder) -> None:
    # Like `sudo`, this shell is out of raftkv's reach.
    setup = """
import os, pathlib, time
def kill(target, number, kill=os.kill):
    if number == 0 or abs(target) != int(pathlib.Path("shell").read_text()):
        kill(target, number)
        time.sleep(0.02)
os.kill = kill
"""
    script = "echo $$ > shell; set -m; sh -c 'echo $$ > child; exec sleep 600'; echo $? > code"
    holder.start("lock", script, shell="bash", setup=setup)
    holder.revoke()
    assert (holder.process.wait(HANG_S), int(holder.read("code"))) == (6, 128 + signal.SIGTERM)


def test_a_signal_that_only_runs_an_exit_trap_is_no_reload(holder: Holder) -> None:
    publish = "while read line; do :; done; : > published"
    script = f"trap : EXIT; exec > >({publish}); sh child.sh; true"
    holder.start("lock", script, shell="bash", setup=f"supervisor.EXIT_TAKES_S = {HANG_S}", grace_s=0)
    holder.signal(signal.SIGHUP)
    assert holder.process.wait(HANG_S) == 128 + signal.SIGHUP
    assert not (holder.directory / "published").exists()


@pytest.mark.parametrize(
    "script",
    [
        f"{LOGGER}; sh server",
        f"{LOGGER}; sh child.sh; echo reloaded",
        "sh server 2>&1 | cat | { echo > logging; cat > log; }",
        "sleep 600 | { echo > logging; sh server > log; }",
        "sh server | setsid sh -c 'echo > logging; cat > log'",
    ],
    ids=["logged server", "logged step", "piped server", "fed server", "detached logger"],
)
def test_a_reload_reaches_everything_but_the_logger(holder: Holder, script: str) -> None:
    (holder.directory / "server").write_text("trap 'echo reloaded; exit' HUP; . ./child.sh")
    holder.start("lock", f"trap : HUP; {script}; true", shell="bash")
    holder.read("logging")
    holder.signal(signal.SIGHUP)
    assert holder.process.wait(HANG_S) == 0
    wait_until(lambda: holder.read("log").endswith("reloaded\n"), "the reload")


def test_a_server_that_uses_sigwait_keeps_its_logger(holder: Holder) -> None:
    server = "import os, signal as s; s.pthread_sigmask(s.SIG_BLOCK, [1])"
    server += '; print(os.getpid(), file=open("child", "w"), flush=True); print(s.sigwait([1]).name)'
    holder.start("lock", f"{LOGGER}; exec {sys.executable} -c '{server}'", shell="bash")
    holder.signal(signal.SIGHUP)
    assert (holder.process.wait(HANG_S), holder.read("log")) == (0, "SIGHUP\n")


def test_a_reload_reaches_the_server_behind_a_wrapper(holder: Holder) -> None:
    holder.start("elect", "trap : HUP; (trap 'exit 42' HUP; . ./child.sh); exit $?", caller=': | "$@"')
    holder.signal(signal.SIGHUP)
    assert holder.process.wait(HANG_S) == 42


@pytest.mark.parametrize("code", [0, 3])
def test_stop_children_reports_what_it_stops(holder: Holder, code: int, capfd) -> None:
    holder.start("lock --stop-children", f"sh child.sh & {AWAIT_CHILD}; exit {code}", grace_s=0)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (code, False)
    assert "stopped the processes" in capfd.readouterr().err


@pytest.mark.needs("root")
@pytest.mark.parametrize(("command", "code"), [("lock", 3), ("queue work", 143)])
def test_the_process_of_another_user_is_awaited_until_a_signal(holder: Holder, command, code) -> None:
    script = "setpriv --reuid 65534 sh -c 'echo $$; exec sleep 600' > child &"
    script += "until [ -s child ]; do sleep 0.05; done; exit 3"
    without_kill = 'exec setpriv --bounding-set -kill --inh-caps -kill "$@" 2> errors'
    holder.start(command, script, caller=without_kill, grace_s=0)
    waiting = f"waiting for processes of another user to exit (PID {int(holder.read('child'))} "
    wait_until(lambda: waiting in holder.read("errors"), "the message")
    assert holder.claims()
    holder.signal(signal.SIGTERM)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (code, True)
    errors = holder.read("errors")
    assert (errors.count(waiting), "still running" in errors, "stopped" in errors) == (1, True, False)


@pytest.mark.needs("root")
@pytest.mark.parametrize("command", ["lock", "queue work"])
def test_the_signal_that_stops_a_command_does_not_end_the_wait_for_another_user(holder, command) -> None:
    script = "setpriv --reuid 65534 sh -c 'echo $$; exec sleep 600' > child; true"
    without_kill = 'exec setpriv --bounding-set -kill --inh-caps -kill "$@" 2> errors'
    holder.start(command, script, caller=without_kill, grace_s=0.5)
    holder.signal(signal.SIGTERM)
    assert "waiting for processes of another user" in holder.read("errors")
    assert holder.claims()
    holder.signal(signal.SIGTERM)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (143, True)


@pytest.mark.parametrize("script", ["sh child.sh &", "echo > >(sh child.sh);"])
def test_stop_children_waits_for_any_work_despite_a_later_signal(holder: Holder, script: str) -> None:
    holder.start(f"{WORK} --stop-children", f"{script} {AWAIT_CHILD}", shell="bash", setup=COUNTS_POLLS)
    holder.await_polls("processes")
    holder.signal(signal.SIGTERM)
    holder.await_polls("processes")
    assert not (holder.directory / "sent").exists()
    os.kill(int(holder.read("child")), signal.SIGKILL)
    assert (holder.process.wait(HANG_S), list(holder.client.queue("name").jobs())) == (143, [])


def test_a_hangup_does_not_stop_the_upload_of_a_completed_job(holder: Holder) -> None:
    upload = "text=$(cat); sleep 0.5; kill -HUP $PPID; sleep 0.5; echo $text > log"
    holder.start(f"{WORK} --stop-children", f"exec > >({upload}); echo whole", shell="bash")
    assert (holder.process.wait(HANG_S), (holder.directory / "log").exists()) == (129, True)


def test_stop_children_waits_for_a_reader_that_opens_a_named_pipe(holder: Holder) -> None:
    upload = "exec 3< pipe; echo > opened; text=$(cat <&3); sleep 0.5; echo $text > log"
    script = f"mkfifo pipe; ({upload}) & echo whole > pipe"
    script += "; until [ -e opened ]; do sleep 0.05; done"
    holder.start(f"{WORK} --stop-children", script, grace_s=10 * HANG_S)
    assert (holder.process.wait(HANG_S), holder.read("log")) == (0, "whole\n")


@pytest.mark.needs("root")
def test_stop_children_waits_for_a_reader_that_it_cannot_inspect(holder: Holder) -> None:
    upload = "setpriv --reuid 65534 sh -c 'echo >&3; text=$(cat); sleep 0.5; echo $text' > log 3> reading"
    script = f"exec > >(exec {upload}); until [ -s reading ]; do sleep 0.05; done; echo whole"
    without_ptrace = 'exec setpriv --bounding-set -sys_ptrace --inh-caps -sys_ptrace "$@"'
    holder.start("lock --stop-children", script, shell="bash", caller=without_ptrace)
    assert (holder.process.wait(HANG_S), (holder.directory / "log").read_text()) == (0, "whole\n")


@pytest.mark.parametrize(("launcher", "setup"), [("", ""), ("setsid", ""), ("", HUNG_UP)])
def test_a_cleanup_may_write_to_a_logger_that_a_failed_reload_has_stopped(holder, launcher, setup) -> None:
    server = "trap '' HUP; trap 'sleep 0.3; echo; echo > cleaned; exit' TERM"
    (holder.directory / "server").write_text(f"{server}; echo $$ > child; sleep 600 & wait")
    script = f"{LOGGER}; trap : EXIT; {launcher} sh server; true"
    holder.start("lock", script, shell="bash", setup=f"supervisor.EXIT_TAKES_S = {HANG_S}{setup}")
    holder.signal(signal.SIGHUP)
    assert (holder.process.wait(HANG_S), (holder.directory / "cleaned").exists()) == (129, True)


@pytest.mark.parametrize("trap", ["trap 'exit 1' HUP", "set -e; trap : HUP"])
def test_a_signal_that_makes_a_script_fail_is_no_reload(holder: Holder, trap: str) -> None:
    publish = "echo > reading; while read line; do :; done; : > published"
    script = f"{trap}; exec > >({publish}); sh child.sh; true"
    holder.start("lock", script, shell="bash", setup=f"supervisor.EXIT_TAKES_S = {HANG_S}")
    holder.read("reading")
    holder.signal(signal.SIGHUP)
    assert holder.process.wait(HANG_S) != 0
    assert not (holder.directory / "published").exists()


def test_a_script_gets_a_reload_before_its_step(holder: Holder) -> None:
    # Once PIDs have wrapped around, a step is listed before its script.
    setup = """
from cluster.commands.coordination import process_tree
process_tree.read_proc = lambda read=process_tree.read_proc: reversed(list(read()))
def record(target, number, send=supervisor._signal):
    with open("signaled", "a") as file:
        print(target, file=file)
    send(target, number)
supervisor._signal = record
"""
    script = f"echo $$ > shell; trap 'exit 1' HUP; {LOGGER}; sh child.sh; true"
    holder.start("lock", script, shell="bash", setup=setup, grace_s=0)
    holder.signal(signal.SIGHUP)
    assert holder.process.wait(HANG_S) == 1
    assert holder.read("signaled").startswith(holder.read("shell"))


def test_finding_written_pipes_looks_only_at_open_outputs(monkeypatch) -> None:
    pipe_of, tried = process_tree.pipe_of, []
    monkeypatch.setattr(process_tree, "pipe_of", lambda pid, fd: tried.append(fd) or pipe_of(pid, fd))
    with subprocess.Popen(
        ["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as cat:
        os.write(cat.stdin.fileno(), b"x")
        cat.stdout.read(1)  # It has finished starting.
        found = dict(process_tree.written_pipes([cat.pid]))
        assert (list(found), tried) == ([pipe_of(os.getpid(), cat.stdout.fileno())], [1, 2])


def test_a_held_log_is_released_once_its_writers_are_gone() -> None:
    logs = process_tree.LogPipes()
    read_end, write_end = os.pipe()
    with subprocess.Popen(["sleep", "600"], stdin=read_end, stderr=write_end) as process:
        os.close(read_end)
        os.close(write_end)
        logs.hold([process_tree.Process(process.pid, 0, 0, 0, None)])
        logs.release_useless()
        held = len(logs._read_ends)
        process.kill()
    logs.release_useless()
    assert (held, logs._read_ends) == (1, {})


@pytest.mark.needs("root")
def test_after_a_loss_sigpipe_still_ends_the_process_of_another_user(holder: Holder) -> None:
    writer = "echo $$ >&3; while echo >&2; do sleep 0.05; done"
    script = f"{LOGGER}; setpriv --reuid 65534 sh -c '{writer}' 3> child & sleep 600"
    without_kill = 'exec setpriv --bounding-set -kill --inh-caps -kill "$@"'
    holder.start("lock", script, shell="bash", caller=without_kill, grace_s=0)
    holder.revoke()
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (6, False)


def test_a_loss_ends_the_time_to_finish(holder: Holder) -> None:
    holder.start("lock", f"touch finish; sh child.sh & {AWAIT_CHILD}; exit 3", grace_s=10 * HANG_S)
    holder.revoke()
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (6, False)


def test_on_a_terminal_a_reload_signal_reaches_only_the_command(holder: Holder) -> None:
    script = "trap : USR1; touch finish; sh child.sh & wait; kill $!; wait; test -e terminated"
    holder.start("lock", script, terminal=True)
    holder.signal(signal.SIGUSR1)
    assert holder.process.wait(HANG_S) == 0


def test_a_failure_is_not_blamed_on_an_earlier_reload(holder: Holder) -> None:
    holder.start("lock", "trap : USR1; setsid sh child.sh & wait; exit 3", grace_s=0)
    holder.signal(signal.SIGUSR1)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (3, True)


def test_a_failed_job_does_not_stop_what_an_earlier_one_starts_meanwhile(holder: Holder) -> None:
    holder.client.queue("name").put("")
    first = (
        "setsid sh -c 'until [ -e second ]; do sleep 0.05; done; (setsid sh child.sh &); touch orphaned' &"
    )
    second = f"touch second; until [ -e orphaned ]; do sleep 0.05; done; {AWAIT_CHILD}; exit 1"
    holder.start(
        "queue work --count 2", f"if [ $RAFTKV_JOB_ID = 1 ]; then {first} else {second}; fi", grace_s=0
    )
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (0, True)


def test_a_command_inherits_the_files_of_the_caller_but_no_others(holder: Holder) -> None:
    holder.start(
        "lock", 'cat "$0" > copy; ls -l /proc/$$/fd > files', caller='"$@" <(echo text) &>out </dev/null'
    )
    assert (holder.process.wait(HANG_S), holder.read("copy")) == (0, "text\n")
    assert "socket:" not in holder.read("files")


def test_a_failure_is_reported_even_if_the_caller_ignores_sigchld(holder: Holder) -> None:
    holder.start("lock", "exit 3", setup="import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)")
    assert holder.process.wait(HANG_S) == 3


@pytest.mark.parametrize(
    ("command", "has_command", "waits", "code"),
    [
        ("lock", True, False, None),
        ("lock", True, True, None),
        ("lock", False, True, 1),
        (WORK, True, False, 0),
    ],
)
def test_ctrl_c_ends_only_a_script_that_runs_a_command_under_a_lock(
    holder, command, has_command, waits, code
) -> None:
    if waits:
        lease = holder.client.grant_lease(600)
        holder.client.put(f"name/{lease}", "", lease=lease)
    # The terminal must stay open until raftkv has exited, so bash is its only shell.
    caller = f'exec setsid --ctty --wait bash -c \'"$@"; echo $? > code\' bash "$@" <&{holder.terminal}'
    setup = "" if has_command else "del sys.argv[sys.argv.index('--') :]"
    holder.start(command, f"exec {sys.executable} -c '{SLEEPER}'", caller=caller, setup=setup)
    wait_until(lambda: len(holder.claims()) == 2 if waits else holder.read("child"), "the claim")
    os.write(holder.keyboard, b"\x03")
    holder.process.wait(HANG_S)
    reported = int(holder.read("code")) if (holder.directory / "code").exists() else None
    assert (reported, len(holder.claims())) == (code, waits)


@pytest.mark.parametrize(
    ("command", "terminal", "survives"),
    [
        ("elect", False, True),
        ("lock --retry-forever", False, True),
        ("lock", False, False),
        ("elect", True, False),
    ],
)
def test_only_the_standby_of_a_service_ignores_reload_signals(holder, command, terminal, survives) -> None:
    with holder.client.lock("name", ttl_s=300):
        holder.start(command, "kill -USR1 $$", terminal=terminal)
        (waiter,) = wait_until(lambda: holder.client.lock_holder("name")["waiting"], "the standby")
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2) if survives else (signal.SIGHUP,):
            os.kill(int(waiter["value"].rpartition(":")[2]), number)
    assert holder.process.wait(HANG_S) == 128 + (signal.SIGUSR1 if survives else signal.SIGHUP)


@pytest.mark.parametrize("command", ["lock", "elect"])
def test_an_unrelated_key_under_the_name_causes_no_wait(holder: Holder, command: str) -> None:
    holder.client.put("name/session", "", ttl_s=600)
    holder.start(command, "exit 42")
    assert holder.process.wait(HANG_S) == 42


def test_a_renewal_reveals_a_deleted_key(holder: Holder, capfd) -> None:
    holder.start("elect", "sh child.sh", setup="supervisor.KEEPALIVES_PER_TTL = 0.01", grace_s=0)
    holder.read("child")
    holder.client.delete_prefix("name/")
    assert (holder.process.wait(HANG_S), holder.child_runs(), holder.client.leases()) == (6, False, ())
    assert "its key was deleted" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("code", "left"), [(0, [(2, 0, "")]), (3, [(1, 1, "CommandFailed: exit code 3"), (2, 0, "")])]
)
def test_a_draining_worker_records_its_result_and_claims_no_more(holder: Holder, code, left) -> None:
    queue = holder.client.queue("name")
    queue.put("")
    script = f"echo $$ > child; until [ -e finish ]; do sleep 0.05; done; exit {code}"
    setup = f"{COUNTS_POLLS}coordination._renewal = counted(coordination._renewal, 'renewals')"
    holder.start("queue work --drain 1h --retry-forever", script, setup=setup, grace_s=0)
    holder.signal(signal.SIGTERM)
    holder.await_polls("command")
    holder.await_polls("renewals")
    (holder.directory / "finish").touch()
    assert (holder.process.wait(HANG_S), (holder.directory / "sent").exists()) == (0, False)
    assert [(job.id, job.attempts, job.error) for job in queue.jobs()] == left


@pytest.mark.parametrize(
    ("duration", "numbers"),
    [("1ms", [signal.SIGTERM]), ("1h", [signal.SIGTERM, signal.SIGTERM]), ("1h", [signal.SIGHUP])],
)
def test_an_overdue_drain_or_another_signal_interrupts_the_job(holder: Holder, duration, numbers) -> None:
    setup = COUNTS_POLLS + REPEATS_WITHIN.format(0.01)
    holder.start(f"queue work --drain {duration}", "touch finish; exec sh child.sh", setup=setup)
    for number in numbers:
        holder.await_polls("command")
        holder.signal(number)
    assert (holder.process.wait(HANG_S), holder.child_runs()) == (128 + numbers[-1], False)
    assert [(job.state, job.attempts) for job in holder.client.queue("name").jobs()] == [("ready", 1)]


def test_a_repeated_sigterm_does_not_end_the_drain(holder: Holder) -> None:
    script = "echo $$ > child; until [ -e finish ]; do sleep 0.05; done"
    holder.start("queue work --drain 1h", script, setup=COUNTS_POLLS + REPEATS_WITHIN.format(3600))
    for _ in range(2):
        holder.signal(signal.SIGTERM)
        holder.await_polls("command")
    (holder.directory / "finish").touch()
    assert (holder.process.wait(HANG_S), list(holder.client.queue("name").jobs())) == (0, [])


@pytest.mark.skipif(not Path("/proc/thread-self/children").exists(), reason="the kernel lists no children")
@pytest.mark.parametrize(("script", "scans"), [("true", False), ("sleep 600 > /dev/null & exit 1", True)])
def test_a_draining_worker_reads_the_process_table_only_for_leftovers(holder: Holder, script, scans) -> None:
    setup = f"""{COUNTS_POLLS}
from cluster.commands.coordination import process_tree
process_tree.read_proc = counted(process_tree.read_proc, "scans")"""
    holder.start(f"{WORK} --drain 1h", script, setup=setup, grace_s=0.1)
    assert (holder.process.wait(HANG_S), (holder.directory / "scans").exists()) == (0, scans)


FAILS_AT_FIRST = """
from raftkv.client import queue_attempt
from raftkv.client.responses import deadline_exceeded
queue_attempt.PAUSE_S = (0.01, 0.01)
async def failing(*arguments, step=queues.QueueRequests.{step}, errors=iter(range({times}))):
    if next(errors, None) is None:
        return await step(*arguments)
    print(file=open("failures", "a"), flush=True)
    raise deadline_exceeded()
queues.QueueRequests.{step} = failing
"""


@pytest.mark.parametrize(
    ("step", "option", "code", "left"),
    [
        ("complete", "--retry-forever", 0, []),
        ("fail", "--retry-forever --backoff 1h", 0, ["delayed"]),
        ("complete", "", 0, []),
    ],
)
def test_a_result_outlasts_an_outage(holder: Holder, step, option, code, left) -> None:
    setup = FAILS_AT_FIRST.format(step=step, times=3)
    holder.start(f"{WORK} {option}", f"[ {step} = complete ]", setup=setup)
    assert holder.process.wait(HANG_S) == code
    assert [job.state for job in holder.client.queue("name").jobs()] == left


NO_TIME_TO_RECORD = "import cluster.commands.coordination.worker as worker; worker.RECORD_TIMEOUTS = 0\n"


@pytest.mark.parametrize(("option", "code", "left"), [("", 5, ["ready"]), ("--retry-forever", 0, [])])
def test_a_lasting_outage_ends_a_worker_without_retry_forever(holder: Holder, option, code, left) -> None:
    setup = NO_TIME_TO_RECORD + FAILS_AT_FIRST.format(step="complete", times=3)
    holder.start(f"{WORK} {option}", "true", setup=setup)
    assert holder.process.wait(HANG_S) == code
    assert [job.state for job in holder.client.queue("name").jobs()] == left


@pytest.mark.parametrize(("option", "code"), [("", 128 + signal.SIGTERM), ("--drain 1s", 5)])
def test_sigterm_ends_the_retries_of_a_completion(holder: Holder, option: str, code: int) -> None:
    setup = "".join(
        FAILS_AT_FIRST.format(step=step, times=10**9) for step in ("complete", "complete_and_claim")
    )
    holder.start(f"queue work --retry-forever {option}", "true", setup=setup)
    wait_until(lambda: len(holder.read("failures")) > 3, "several retries")
    holder.process.terminate()
    assert holder.process.wait(HANG_S) == code


LOSES_A_RESPONSE = """
from raftkv.client import OutcomeUnknown
async def losing(*arguments, step=queues.QueueRequests.complete):
    await step(*arguments)
    raise OutcomeUnknown("lost")
queues.QueueRequests.complete = losing
"""


def test_a_completion_whose_response_is_lost_ends_no_worker(holder: Holder) -> None:
    holder.start(WORK, "true", setup=LOSES_A_RESPONSE)
    assert (holder.process.wait(HANG_S), list(holder.client.queue("name").jobs())) == (0, [])


SIGNALED_WHILE_COMPLETING = """
import asyncio, signal, threading
from cluster.commands.coordination.worker import CommandWorker
from raftkv.client import queue_attempt, queue_protocol
queue_attempt.CANCELLED_S, queue_protocol.CANCELLED_S = 0, 100
handled = threading.Semaphore(0)
def on_signal(*arguments, on_signal=CommandWorker.on_signal):
    on_signal(*arguments)
    handled.release()
async def pending(*arguments, step=queues.QueueRequests.complete_and_claim):
    for number in {numbers}:
        signal.pthread_kill(threading.main_thread().ident, number)
        while not handled.acquire(blocking=False):
            await asyncio.sleep(0.01)
    return await step(*arguments)
CommandWorker.on_signal, queues.QueueRequests.complete_and_claim = on_signal, pending
"""


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 128 + signal.SIGTERM), (signal.SIGINT, 0)])
def test_a_signal_lets_a_pending_completion_finish(holder: Holder, number: int, code: int) -> None:
    holder.client.queue("name").put("")
    holder.start("queue work", "true", setup=SIGNALED_WHILE_COMPLETING.format(numbers=[int(number)]))
    assert holder.process.wait(HANG_S) == code
    assert [(job.id, job.state, job.attempts) for job in holder.client.queue("name").jobs()] == [
        (2, "ready", 0)
    ]


def test_a_second_signal_gives_up_a_pending_completion(holder: Holder) -> None:
    setup = SIGNALED_WHILE_COMPLETING.format(numbers=[int(signal.SIGTERM), int(signal.SIGHUP)])
    holder.start("queue work", "true", setup=setup)
    assert holder.process.wait(HANG_S) == 128 + signal.SIGHUP


def test_an_unexpected_error_ends_the_worker_instead_of_failing_every_job(holder: Holder, capfd) -> None:
    holder.start("queue work", "true", setup="supervisor.CommandSupervisor.run = lambda *_: 1 / 0")
    assert (holder.process.wait(HANG_S), "ZeroDivisionError" in capfd.readouterr().err) == (1, True)


@pytest.mark.parametrize(("option", "code", "left"), [("", 2, ["ready"]), ("--retry-forever", 0, [])])
def test_a_rejected_token_is_no_outage(holder: Holder, option, code, left) -> None:
    error = "ClientError(Problem(401, 'unauthenticated', 'revoked', 'not_applied', False))"
    setup = FAILS_AT_FIRST.format(step="complete", times=3).replace("deadline_exceeded()", error)
    holder.start(
        f"{WORK} {option}",
        "true",
        setup=f"from raftkv.client import BadRequest as ClientError, Problem{setup}",
    )
    assert holder.process.wait(HANG_S) == code
    assert [job.state for job in holder.client.queue("name").jobs()] == left


def test_a_signal_to_the_group_of_a_draining_worker_spares_its_job(holder: Holder) -> None:
    script = "trap 'exit 0' TERM; echo $$ > child; until [ -e finish ]; do sleep 0.05; done; touch done"
    holder.start("queue work --drain 1h", script)
    holder.read("child")
    os.killpg(holder.process.pid, signal.SIGTERM)
    (holder.directory / "finish").touch()
    assert (holder.process.wait(HANG_S), (holder.directory / "done").exists()) == (0, True)
    assert list(holder.client.queue("name").jobs()) == []


@pytest.mark.parametrize("trap", ["trap 'exit 0' TERM", ":"])
def test_a_signal_to_every_process_of_a_draining_worker_keeps_its_job(holder: Holder, trap) -> None:
    holder.start("queue work --drain 1h", f"{trap}; echo $$ > child; while true; do sleep 0.05; done")
    holder.read("child")
    worker = holder.process.pid
    for pid in (worker, *Path(f"/proc/{worker}/task/{worker}/children").read_text().split()):
        os.kill(int(pid), signal.SIGTERM)  # systemd does this unless KillMode is mixed.
    assert holder.process.wait(HANG_S) == 128 + signal.SIGTERM
    assert [(job.state, job.attempts) for job in holder.client.queue("name").jobs()] == [("ready", 1)]


def test_a_worker_that_has_lost_a_job_still_drains(holder: Holder) -> None:
    second = "kill $PPID; exit"
    holder.start("queue work --drain 1h", f"[ -e child ] && {{ {second}; }}; sh child.sh", grace_s=0.2)
    holder.revoke()
    assert holder.process.wait(HANG_S) == 0
    assert list(holder.client.queue("name").jobs()) == []


def test_an_idle_worker_needs_no_time_to_drain(holder: Holder) -> None:
    setup = f"{COUNTS_POLLS}queues.QueueRequests.claim = counted(queues.QueueRequests.claim, 'claims')"
    holder.start("queue work --drain 1h", "true", setup=setup)
    wait_until(lambda: len(holder.read("claims")) > 1, "the next claim")
    holder.process.terminate()
    assert (holder.process.wait(HANG_S), holder.claims()) == (0, [])


@pytest.mark.parametrize(
    ("step", "fails", "left"),
    [
        ("JobLease.accept", False, [("ready", 0)]),
        ("QueueRequests.complete_and_claim", False, []),
        ("QueueRequests.complete_and_claim", True, []),
    ],
)
def test_a_drain_may_begin_during_a_claim_or_a_completion(holder: Holder, step, fails, left) -> None:
    setup = f"""
import signal, threading, time
from cluster.commands.coordination.drain import Drain
from raftkv.client import queue_attempt
from raftkv.client.responses import deadline_exceeded
queue_attempt.CANCELLED_S = 100
drains = []
Drain.with_bystander = lambda self, enter=Drain.with_bystander: drains.append(self) or enter(self)
async def signaled(*arguments, step=queue_attempt.{step}):
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    deadline = time.monotonic() + {HANG_S}
    while not drains[0].is_set():
        assert time.monotonic() < deadline, "the drain did not begin"
        time.sleep(0.01)
    if {fails}:
        queue_attempt.{step} = step
        raise deadline_exceeded()
    return await step(*arguments)
queue_attempt.{step} = signaled
"""
    holder.start("queue work --drain 1h --retry-forever", "true", setup=setup)
    assert holder.process.wait(HANG_S) == 0
    assert [(job.state, job.attempts) for job in holder.client.queue("name").jobs()] == left


def test_a_reused_pid_is_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    def process(pid: int, parent: int, started: bytes) -> process_tree.Process:
        return process_tree.Process(pid, parent, pid, pid, started)

    earlier, worker, orphan = range(5_000_000, 5_000_003)
    table = [process(earlier, os.getpid(), b"1")]
    monkeypatch.setattr(process_tree, "_IS_LINUX", False)
    monkeypatch.setattr(process_tree, "_run_ps", lambda: table)
    with process_tree.ProcessTree() as tree:
        table += [process(worker, os.getpid(), b"2"), process(orphan, worker, b"2")]
        assert [each.pid for each in tree.running(None)] == [worker, orphan]
        table[:] = [process(earlier, os.getpid(), b"3"), process(worker, 1, b"3"), process(orphan, 1, b"2")]
        assert [each.pid for each in tree.running(None)] == [earlier, orphan]


@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="needs ps")
def test_without_proc_an_orphan_is_found_by_its_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_tree, "_IS_LINUX", False)
    command = ["sh", "-c", "sleep 600 >&- & echo $!"]
    with process_tree.ProcessTree() as tree:
        shell = subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0)
        orphan = int(shell.communicate()[0])
        found = tree.running(shell.pid)
        os.kill(orphan, signal.SIGKILL)
    assert [process.pid for process in found] == [orphan]
