"""How `RadosBucket` uses the binding, including what a real Ceph does only rarely."""

from __future__ import annotations

import errno
import shlex
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from raftkv.backup.buckets import rados
from raftkv.backup.buckets.bucket import Register
from raftkv.backup.buckets.rados import INDEX_OBJECT_OF_FORMAT_1, Connection, Location, RadosBucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout.store import BackupStore
from raftkv.errors import ConfigError, SnapshotMissing, StoreUnavailable
from tests.unit.backup.buckets.mock_rados import Binding, Handle
from tests.unit.backup.buckets.rados_bucket import PLACE, binding, bucket

__all__ = ["binding", "bucket"]

SET_UP = ["connect", "namespace space", "full_try"]
ENDED = [*SET_UP, "close", "shutdown"]


def reason_of(request: Callable[..., object], *arguments: object) -> str:
    with pytest.raises(StoreUnavailable) as raised:
        request(*arguments)
    return raised.value.reason


def events_of(handle: Handle) -> list[str]:
    for thread in threading.enumerate():
        if thread.name.startswith("raftkv-rados"):
            thread.join(5)
    return handle.events


@pytest.mark.parametrize("url", ["s3://pool/a", "rados:///a", "rados://pool/a/b", "rados://pool/a?usr=x"])
def test_a_malformed_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError):
        Location.parse(url, {})


def test_the_urls_options_precede_those_of_the_environment() -> None:
    environment = {"RAFTKV_CEPH_CONF": "other", "RAFTKV_CEPH_USER": "client.kv"}
    assert Location.parse("rados://p/n?conf=own", environment) == Location("p", "n", "own", None, "kv")


def test_objects_are_written_listed_and_removed(binding: Binding, bucket: RadosBucket) -> None:
    bucket.prepare()
    bucket.write([("a2", b"2"), ("b", b"3")])
    bucket.create("a1", b"1")
    with pytest.raises(FileExistsError):
        bucket.create("a1", b"other")
    assert bucket.names("a") == ["a1", "a2"]

    bucket.remove(["a2", "absent"])
    bucket.close()

    assert binding.objects == {"a1": b"1", "b": b"3"}
    assert [handle.events for handle in binding.handles] == [ENDED]


@pytest.mark.parametrize(("size", "reads"), [(3, 1), (5, 2), (9, 3), (30, 5)])
def test_an_object_is_read_to_its_end(binding, bucket, monkeypatch, size: int, reads: int) -> None:
    monkeypatch.setattr(rados, "FIRST_READ_BYTES", 4)
    monkeypatch.setattr(rados, "READ_BYTES", 8)
    data = binding.objects["a"] = bytes(range(size))
    requests: list[str] = []
    binding.before = requests.append

    assert (bucket.read("a", 1), requests.count("read")) == (data[1:], reads)
    assert (bucket.read("a", 1, 1), bucket.read("a", 1, 0)) == (data[1:2], b"")


def test_an_object_is_missing_only_while_its_pool_exists(binding: Binding, bucket: RadosBucket) -> None:
    with pytest.raises(SnapshotMissing):
        bucket.read("a")
    assert (bucket.load("a"), bucket.swap("a", b"", "version")) == (None, None)

    binding.pool_id = None

    assert reason_of(bucket.read, "a") == reason_of(bucket.swap, "a", b"", "version") == "no_pool"


@pytest.mark.parametrize("slow", ["list", "end of list"])
def test_a_slow_listing_succeeds(binding, bucket, monkeypatch, slow: str) -> None:
    steps: list[str] = []
    binding.objects["a"], binding.before = b"", steps.append
    monkeypatch.setattr(
        rados, "time", SimpleNamespace(monotonic=lambda: steps.count(slow) * rados.OPERATION_S)
    )

    assert bucket.names("") == ["a"]


@pytest.mark.parametrize("early_s", [0, 0.01])
def test_a_listing_fails_if_asking_for_more_times_out_again(bucket, monkeypatch, early_s) -> None:
    entries = MagicMock()
    monkeypatch.setattr(Handle, "list_objects", lambda _: entries)
    clock = SimpleNamespace(monotonic=lambda: entries.__iter__.call_count * (rados.OPERATION_S - early_s))
    monkeypatch.setattr(rados, "time", clock)

    assert reason_of(bucket.names, "") == "timed_out"


def test_a_register_is_swapped_only_from_its_version(binding: Binding, bucket: RadosBucket) -> None:
    first = bucket.swap("r", b"1", None)
    second = bucket.swap("r", b"2", first)
    assert (bucket.swap("r", b"3", None), bucket.swap("r", b"3", first)) == (None, None)
    requests: list[str] = []
    binding.before = requests.append
    assert (bucket.load("r"), requests) == (Register(second, b"2"), ["read omap", "read"])

    binding.fail("operate", errno.ENOSPC)

    assert reason_of(bucket.swap, "r", b"3", second) == reason_of(bucket.prepare) == "full"


def test_a_register_that_changes_between_its_two_reads_is_read_again(binding, bucket) -> None:
    first, versions = bucket.swap("r", b"1", None), []
    binding.before = lambda request: request == "read" and versions.append(bucket.swap("r", b"2", first))

    assert bucket.load("r") == Register(versions[0], b"2")


def test_the_index_of_format_1_is_swapped_only_from_its_content(bucket: RadosBucket) -> None:
    index = dict.fromkeys("abxyz", b"1")
    assert bucket.swap_format_1(index, {})
    assert not bucket.swap_format_1({}, {"a": b"1"})
    assert bucket.index_of_format_1() == index
    assert bucket.swap_format_1({"a": b"2"}, index)
    assert bucket.index_of_format_1() == {"a": b"2"}


@pytest.mark.parametrize("index", [{}, {"a": b"1"}])
def test_another_writer_of_that_index_wins(binding, bucket, index: dict[str, bytes]) -> None:
    def interfere(request: str) -> None:
        if request == "operate":
            binding.fail("", 0)
            bucket.swap_format_1({"other": b""}, index)

    if index:
        bucket.swap_format_1(index, {})
    binding.before = interfere

    assert not bucket.swap_format_1({"own": b""}, index)
    binding.fail("operate", errno.EIO)
    assert reason_of(bucket.swap_format_1, {}, {"other": b""}) == "io"


def test_an_index_that_keeps_changing_is_not_returned(binding: Binding, bucket: RadosBucket) -> None:
    bucket.swap_format_1({}, {})
    omap = binding.omaps[INDEX_OBJECT_OF_FORMAT_1]
    binding.before = lambda _: omap.update(generation=omap["generation"] + b"0")

    assert reason_of(bucket.index_of_format_1) == "contended"


def test_a_large_transfer_has_a_handle_with_a_longer_timeout(binding: Binding, bucket: RadosBucket) -> None:
    bucket.write([("small", b"")])
    bucket.write([("large", bytes(4 << 20))])

    small, large = (int(handle.options["rados_osd_op_timeout"]) for handle in binding.handles)
    assert small == rados.OPERATION_S < large


@pytest.mark.parametrize(("code", "handles"), [(errno.EIO, [SET_UP]), (errno.ETIMEDOUT, [ENDED, SET_UP])])
def test_a_handle_is_replaced_if_it_may_be_broken(binding, bucket, code: int, handles: list) -> None:
    binding.fail("read", code)
    reason_of(bucket.read, "a")
    bucket.names("")

    assert list(map(events_of, binding.handles)) == handles


def test_the_last_user_of_a_replaced_handle_closes_it(binding: Binding) -> None:
    def time_out() -> None:
        with connection.io():
            raise Binding.TimedOut("", errno.ETIMEDOUT)

    connection = Connection(binding, PLACE, 1)
    with connection.io() as first:
        reason_of(time_out)
        with connection.io() as second:
            connection.close()
            assert events_of(first) == events_of(second) == SET_UP

    assert events_of(first) == events_of(second) == ENDED


def test_a_failed_connect_is_explained_and_cleaned_up(binding: Binding, bucket: RadosBucket) -> None:
    binding.fail("connect", errno.EINVAL)
    assert (reason_of(bucket.names, ""), binding.handles[0].events) == ("no_conf", ["shutdown"])

    binding.before = lambda _: 1 / 0
    with pytest.raises(ZeroDivisionError):
        bucket.names("")


def test_connects_that_hang_do_not_pile_up(binding: Binding, bucket: RadosBucket, monkeypatch) -> None:
    answers = threading.Event()
    binding.before = lambda _: answers.wait(5)
    with monkeypatch.context() as patch:
        patch.setattr(rados, "CONNECT_S", 0.01)
        assert reason_of(bucket.names, "") == reason_of(bucket.names, "") == "timed_out"
    answers.set()

    assert (list(map(events_of, binding.handles)), bucket.names("")) == ([ENDED], [])


@pytest.mark.parametrize(("text", "option"), [("A" * 40, "keyfile"), ("[client.kv]\nkey = AAAA", "keyring")])
def test_the_files_are_checked_before_connecting(binding, tmp_path: Path, text: str, option: str) -> None:
    conf, keyring = tmp_path / "conf", tmp_path / "keyring"
    bucket = RadosBucket(Location("pool", conf=str(conf), keyring=str(keyring)))
    assert reason_of(bucket.names, "") == "no_conf"
    conf.touch()
    assert reason_of(bucket.names, "") == "no_keyring"
    keyring.write_text(text)

    bucket.names("")

    assert [handle.options[option] for handle in binding.handles] == [str(keyring)]


def test_a_missing_library_is_named_with_the_way_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "rados", None)

    with pytest.raises(
        ConfigError, match=f"apt-get install {rados.PACKAGE}.*PYTHON=/usr/bin/python3 scripts/venv"
    ):
        rados.load_binding()


def test_new_handles_find_replaced_monitors_but_never_those_of_another_ceph(
    binding, bucket, tmp_path
) -> None:
    binding.fail("read", errno.ETIMEDOUT)
    reason_of(bucket.read, "a")
    binding.monitor = "127.0.0.2:3300"
    (other := tmp_path / "other.conf").touch()

    bucket.write([("small", b""), ("large", bytes(4 << 20))])

    assert RadosBucket(Location("mirror")).names("") == ["large", "small"]
    assert Location.parse(rados.with_current_monitors(PLACE.url, {}), {}).monitors == "[v2:127.0.0.2:3300]"
    assert reason_of(RadosBucket(Location("pool", conf=str(other))).names, "") == "timed_out"


@pytest.mark.parametrize(
    ("text", "monitors"),
    [
        ("a=127.0.0.1:6789", "127.0.0.1:6789"),
        ("b=127.0.0.2:3300,aa=[::1]:3300\r\n", "127.0.0.2:3300,[::1]:3300"),
        ("[global]\nmon_host=127.0.0.1:6789", None),
        ("", None),
    ],
)
def test_rooks_list_of_monitors_stands_in_for_the_configuration(binding, tmp_path, text, monitors) -> None:
    (conf := tmp_path / "conf").write_text(text)

    RadosBucket(Location("pool", conf=str(conf))).names("")

    assert binding.handles[0].options.get("mon_host") == monitors


def test_a_register_with_damaged_data_can_be_replaced(binding: Binding, bucket: RadosBucket) -> None:
    version = bucket.swap("a", b"data", None)
    binding.objects["a"] = b"rotten"

    assert bucket.load("a") == Register(version, b"rotten")
    assert Register(bucket.swap("a", b"new", version), b"new") == bucket.load("a")


@pytest.mark.parametrize("url", ["rados://pool/space", "rados://pool/space?user=other"])
def test_a_url_gains_the_monitors_only_if_one_responds(binding: Binding, bucket, url: str) -> None:
    bucket.prepare()
    assert rados.with_current_monitors(url, {}) == url

    binding.monitor = "127.0.0.1:3300"
    completed = Location.parse(rados.with_current_monitors(url, {}), {})
    assert (completed.monitors, completed.user) == ("[v2:127.0.0.1:3300]", Location.parse(url, {}).user)

    binding.handles[0].mon_command = MagicMock(side_effect=Binding.TimedOut("no monitor", errno.ETIMEDOUT))
    assert rados.with_current_monitors(url, {}) == url


@pytest.mark.parametrize(
    "request_",
    [
        ("write", [("b", b"")]),
        ("create", "a", b""),
        ("read", "a"),
        ("read", "b"),
        ("remove", ["b"]),
        ("names", ""),
        ("swap", "b", b"", None),
    ],
    ids=str,
)
def test_no_result_counts_from_a_pool_that_has_lost_its_name(binding, bucket, request_) -> None:
    bucket.create("a", b"1")
    binding.before = lambda _: setattr(binding, "pool_id", 2)

    assert reason_of(getattr(bucket, request_[0]), *request_[1:]) == "no_pool"

    assert bucket.read("a") == b"1"
    assert list(map(events_of, binding.handles)) == [ENDED, SET_UP]


@pytest.mark.parametrize("change", [{}, {"pool_id": 2}, {"fsid": "second"}], ids=str)
def test_an_idle_handle_is_replaced_once_another_has_found_a_different_pool(binding, bucket, change) -> None:
    bucket._timeouts.transfer = lambda size: nullcontext(rados.FACTORS[bool(size)])
    large = [("large", b"data")]
    bucket.write(large)
    binding.handles[0].get_pool_name = lambda: PLACE.pool  # It has heard of no change.
    vars(binding).update(change)

    bucket.names("")
    bucket.write(large)

    assert events_of(binding.handles[0]) == (ENDED if change else SET_UP)


@pytest.mark.parametrize("keys", [(), (b"k" * 32,)])
def test_a_suggested_command_opens_the_store_without_the_settings_of_the_node(binding, keys) -> None:
    settings = {"RAFTKV_CEPH_KEYRING": "my keys & more", "RAFTKV_CEPH_USER": "kv"}
    store = BackupStore(open_bucket("rados://p/n?conf=/ceph.conf", settings, keys))

    _, url, *rest = shlex.split(store.for_restore().options)

    assert Location.parse(url, {}) == Location("p", "n", "/ceph.conf", f"{Path.cwd()}/my keys & more", "kv")
    assert rest == ["--backup-key-file", "FILE"] * len(keys)
    assert BackupStore(RadosBucket(PLACE)).options == f"--from {PLACE.url}"
