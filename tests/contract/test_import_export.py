"""`raftkv kv import` and `raftkv kv export` against a node."""

import asyncio
import gzip
import json
import subprocess
import tempfile
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
import yaml
from hypothesis import HealthCheck, given, settings

from cluster.formats import EXPORT_FORMATS
from raftkv.client import BadRequest
from raftkv.config.limits import ETCD_VALUE_BYTES_MAX
from tests.support.seeds import sample
from tests.unit.cluster.commands.running import run
from tests.unit.cluster.sample_data import DATA

RELEASED_EXPORTS = sorted((Path(__file__).parents[1] / "golden/exports").iterdir())


@pytest.fixture
def kv(client):
    return lambda *arguments, stdin=None: run(
        "kv", *map(str, arguments), "--endpoints", client.endpoints[0], stdin=stdin
    )


def messages(result) -> str:
    return result.stderr.partition("raftkv: to undo")[0]


def stored(client, prefix=""):
    return {item.key.removeprefix(prefix): item.value for item in client.list(prefix)}


@settings(
    max_examples=sample(12), suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)
@given(DATA)
def test_every_format_round_trips_through_a_node(kv, client, data):
    client.delete_prefix("", all=True)
    for key, value in data.items():
        client.put("from/" + key, value)
    for format in EXPORT_FORMATS:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"out.{format}")
            result = kv("export", "--prefix=from/", "--strip-prefix", "--format", format, "--file", path)
            if format in ("env", "sh", "properties") and result.exit_code == 2:
                causes = ["is binary", "would both be", *["needs shell escapes"] * (format == "env")]
                assert any(cause in result.stderr for cause in causes)
                assert not path.exists()
                continue
            options = ["--format=json"] if format == "json" else []
            assert kv("import", path, "--prefix", f"{format}/", *options).exit_code == 0
            assert stored(client, f"{format}/") == data


@pytest.mark.parametrize("format", ["ndjson", "csv", "dir"])
def test_content_types_round_trip(kv, client, tmp_path, format):
    client.put("logo", b"\x89PNG", content_type="image/png")
    kv("export", "--format", format, "--file", tmp_path / "out")
    kv("import", tmp_path / "out", "--prefix", "copy/")
    assert client.get("copy/logo").content_type == "image/png"


@pytest.mark.parametrize("path", RELEASED_EXPORTS, ids=lambda path: path.stem)
def test_an_export_of_a_released_version_imports(kv, client, path):
    result = kv("import", path)
    assert (result.exit_code, messages(result)) == (0, "")
    assert stored(client) == {"city": "Zürich\n".encode(), "logo": b"\0\xff", "test": b"abcd", "z/empty": b""}
    assert client.get("logo").content_type == "image/png"


@pytest.mark.parametrize(
    ("damage", "code", "message"),
    [
        (lambda data: data.replace(b"abcd", b"abce"), 1, "checksum differs"),
        (lambda data: data.partition(b"\n")[2], 1, "lacks 1 line "),
        (lambda data: data[:-30], 2, "truncated"),
    ],
)
def test_a_damaged_export_writes_nothing(kv, client, tmp_path, damage, code, message):
    (tmp_path / "export").write_bytes(damage(RELEASED_EXPORTS[0].read_bytes()))
    result = kv("import", tmp_path / "export")
    assert result.exit_code == code
    assert message in result.stderr
    assert "Nothing was written" in result.stderr
    assert stored(client) == {}


@pytest.mark.parametrize("format", ["ndjson", "yaml"])
def test_jobs_and_locks_that_were_claimed_at_the_export_are_free_after_an_import(kv, client, format):
    client.queue("mail").put("letter")
    with client.queue("mail").take(), client.lock("nightly"):
        exported = kv("export", "--format", format).stdout_bytes
    assert kv("import", "-", "--prefix", "copy/", stdin=exported).exit_code == 0
    assert not [key for key in stored(client, "copy/") if key.startswith(("mail/taken/", "nightly/"))]
    with client.queue("copy/mail").take() as job:
        assert job.value == b"letter"


def test_a_delayed_job_stays_delayed_even_if_expiries_are_dropped(kv, client, tmp_path):
    client.queue("from/mail").put("letter", delay_s=3600)
    for name, options in {"ndjson": (), "dir": ("--format=dir",), "dropped": ("--no-ttl",)}.items():
        assert (
            kv("export", "--prefix=from/", "--strip-prefix", "--file", tmp_path / name, *options).exit_code
            == 0
        )
        assert kv("import", tmp_path / name, f"--prefix={name}/").exit_code == 0
    assert kv("import", tmp_path / "ndjson", "--prefix=permanent/", "--no-ttl").exit_code == 0
    assert kv("cp", "--prefix", "from/", "copy/").exit_code == 0
    assert kv("export", "--prefix=from/", "--format=yaml").exit_code == 2
    assert kv("import", tmp_path / "dir", "--prefix=timeless/", "--no-ttl").exit_code == 0
    assert "holds a lock or a queue's job" in kv("mv", "--prefix", "from/", "moved/").stderr
    stripped = kv("export", "--prefix=from/mail/", "--strip-prefix").stdout_bytes
    assert "delays a job" in kv("import", "-", "--prefix=synced/", "--prune", stdin=stripped).stderr

    def state(name):
        (job,) = client.queue(f"{name}/mail").jobs()
        return job.state

    assert set(map(state, ("ndjson", "dir", "copy", "from"))) == {"delayed"}
    assert set(map(state, ("dropped", "permanent", "timeless"))) == {"delayed"}


@pytest.mark.parametrize(("name", "holds"), [("{:x}", True), ("{:d}", True), ("{:o}", False)])
def test_a_claim_has_its_lease_in_hexadecimal_or_decimal(kv, client, name, holds):
    lease = client.grant_lease(3600)
    client.put("election/" + name.format(int(lease, 16)), "candidate", lease=lease)
    assert (client.leader_of("election") is not None) == holds
    assert kv("cp", "--prefix", "election/", "copy/").exit_code == 0
    assert bool(stored(client, "copy/")) != holds


@pytest.mark.team("app/", proxy=True)
def test_a_dry_run_shows_the_difference_and_writes_nothing(kv, client):
    before = {"app/same": b"1", "app/port": b"80", "app/long": b"x" * 100 + b"old"}
    for key, value in before.items():
        client.put(key, value)
    text = f"same: 1\nport: 443\nlong: {'x' * 100}new\nhost: db\n".encode()
    result = kv("import", "-", "--prefix", "app/", "--dry-run", stdin=text)
    assert result.stdout.splitlines()[1:] == [
        "changed\tapp/port\t80\t443",
        f"changed\tapp/long\t{'x' * 100}old\t{'x' * 100}new",
        "created\tapp/host\t\tdb",
    ]
    assert "1 created, 2 changed, 1 unchanged" in result.stderr
    lines = b'{"op":"delete","key":"app/port"}\n{"key":"app/port","json":[1]}\n'
    result = kv("import", "-", "--dry-run", "-o", "json", stdin=lines)
    assert [json.loads(line)["change"] for line in result.stdout.splitlines()] == ["deleted", "created"]
    assert stored(client, "app/") == {key.removeprefix("app/"): value for key, value in before.items()}


@pytest.mark.team("a")
def test_a_dry_run_shows_a_content_type_that_the_file_changes(kv, client):
    client.put("a", b"1")
    line = b'{"key":"a","value":"1","content_type":"text/csv"}\n'
    result = kv("import", "-", "--dry-run", stdin=line)
    assert result.stdout.splitlines()[1:] == ["changed\ta\t<application/octet-stream>\t<text/csv>"]


@pytest.mark.team("a")
def test_a_rejected_record_is_reported_by_its_line_in_the_file(kv):
    result = kv("import", "-", stdin=b"# note\n\nkey,value\na,1\n,2\n")
    assert result.exit_code == 2
    assert "line 5: " in result.stderr


@pytest.mark.parametrize(
    ("name", "text", "options"),
    [
        ("a.yaml", f"a: 1\nb: {'x' * (2 << 20)}\nc: 3", []),
        ("a.csv", "key,value,content_type\na,1,\nb,2,text\nc,3,", []),
        ("a.ndjson", '{"key":"a","value":"1"}\n{"key":"b"}\n{"key":"c","value":"3"}\n', ["--no-partial"]),
    ],
    ids=["size", "content type", "no value"],
)
def test_a_file_with_a_key_that_the_cluster_rejects_writes_nothing(kv, client, tmp_path, name, text, options):
    (tmp_path / name).write_text(text)
    revision = client.status()["revision"]
    result = kv("import", tmp_path / name, *options)
    assert (result.exit_code, client.status()["revision"]) == (2, revision)
    assert "rejects 1 of its keys; --partial would write the others. Nothing was written" in result.stderr
    assert kv("import", tmp_path / name, "--partial").exit_code == 2
    assert stored(client) == {"a": b"1", "c": b"3"}


@pytest.mark.parametrize("excess", [0, 1])
@pytest.mark.team("k")
def test_a_file_that_fits_into_a_transaction_is_written_at_one_revision(kv, client, excess):
    limits = {limit["name"]: limit["value"] for limit in client.limits()["limits"]}
    keys = limits["transaction_operations_max"] + excess
    result = kv("import", "-", stdin="".join(f"k{number}: {number}\n" for number in range(keys)).encode())
    assert (result.exit_code, result.stdout.split()[:2]) == (0, [str(keys), "written"])
    items = list(client.list("k"))
    assert {item.key: item.value for item in items} == {f"k{n}": str(n).encode() for n in range(keys)}
    assert len({item.mod_revision for item in items}) == (keys if excess else 1)


def test_an_export_is_imported_at_one_revision_with_no_partial(kv, client, tmp_path):
    client.put("from/text", "é", content_type="text/plain")
    client.put("from/binary", b"\xff")
    kv("export", "--prefix=from/", "--strip-prefix", "--with-end", "--file", tmp_path / "a.ndjson")
    with (tmp_path / "a.ndjson").open("a") as file:
        file.write('{"op":"put","key":"document","json":[1]}\n')
    for prefix, option in (("atomic/", "--no-partial"), ("partial/", "--partial")):
        assert kv("import", tmp_path / "a.ndjson", "--prefix", prefix, option).exit_code == 0
    atomic, partial = (list(client.list(prefix)) for prefix in ("atomic/", "partial/"))
    assert [(item.value, item.content_type) for item in atomic] == [
        (item.value, item.content_type) for item in partial
    ]
    assert (len(atomic), len({item.mod_revision for item in atomic})) == (3, 1)


@pytest.mark.parametrize(
    "field", ['"value":"%s"', '"base64":"%s"', '"json":["%s"]'], ids=["value", "base64", "json"]
)
def test_a_file_that_exceeds_any_transaction_is_not_collected_into_one(
    kv, client, tmp_path, monkeypatch, field
):
    monkeypatch.setattr("cluster.commands.keys.import_file.TRANSACTION_BYTES_MAX", 600)
    lines = (f'{{"key":"{key}",{field % ("A" * 400)}}}\n' for key in "ab")
    (tmp_path / "a.ndjson").write_text("".join(lines))
    assert kv("import", tmp_path / "a.ndjson", "--no-partial").exit_code == 0
    assert len({item.mod_revision for item in client.list("")}) == 2


def test_another_operation_is_not_mistaken_for_a_put_with_no_partial(kv, client, tmp_path):
    (tmp_path / "a.ndjson").write_text('{"key":"a","value":"1"}\n{"op":"append","key":"a","value":"2"}\n')
    assert kv("import", tmp_path / "a.ndjson", "--no-partial").exit_code == 0
    assert stored(client) == {"a": b"12"}


async def test_a_file_that_exceeds_the_quota_halfway_writes_nothing(node):
    node.service.capacity.quota.limit_bytes = 100
    node.service.capacity.bounded = True
    text = "".join(f"k{number}: {'v' * 30}\n" for number in range(5)).encode()
    endpoint = f"http://127.0.0.1:{node.api.port}"
    result = await asyncio.to_thread(run, "kv", "import", "-", "--endpoints", endpoint, stdin=text)
    assert result.exit_code != 0
    assert "--quota-bytes" in result.stderr
    assert "Nothing was written" in result.stderr
    assert node.consensus.machine.keys == 0


@pytest.mark.parametrize(
    ("name", "start"),
    [
        ("a.yml", b'---\na: "1"'),
        (".env", b"# Environment"),
        ("a.properties", b"# Java properties exported from raftkv.\na=1"),
        ("a.tsv", b"key\tvalue"),
        ("a.csv.gz", b"key,value"),
        ("a.ndjson.gz", b'{"key":"a"'),
        ("backup.2026-01-02", b'{"key":"a"'),
        (".envrc", b"# Environment"),
        ("vars.sh", b"# Environment"),
        ("app.env.local", b"# Environment"),
    ],
)
def test_the_name_of_an_export_chooses_its_format(kv, client, tmp_path, name, start):
    client.put("a", "1")
    assert kv("export", "--file", tmp_path / name).exit_code == 0
    data = (tmp_path / name).read_bytes()
    assert (gzip.decompress(data) if name.endswith(".gz") else data).startswith(start)
    assert kv("import", tmp_path / name, "--prefix", "copy/").exit_code == 0
    assert stored(client, "copy/") == {"a": b"1"}


@pytest.mark.slow
def test_helm_values_render_the_same_chart_after_an_import_and_an_export(kv):
    from tests.chart.rendering import CHART, render  # The first group has no Helm.

    values = yaml.safe_load((CHART / "values.yaml").read_text())
    values["image"]["repository"] = "registry.example.org/raftkv"
    values["podAnnotations"] = {"prometheus.io/scrape": "true"}
    imported = kv("import", "-", "--prefix", "chart/", stdin=yaml.safe_dump(values).encode())
    assert messages(imported) == "raftkv: reading stdin as YAML\n"
    exported = yaml.safe_load(kv("export", "--prefix", "chart/", "--strip-prefix", "--format", "yaml").stdout)
    assert exported == values
    workloads = [
        [text for name, text in render(each).items() if "statefulset" in name] for each in (exported, values)
    ]
    assert workloads[0] == workloads[1] != []


@pytest.mark.parametrize(
    "name", ["a.json", "a.json.gz", "a.toml", "a.ini", "a.conf", ".bashrc", "a.ksh", "a.csh", ".bash_aliases"]
)
def test_an_export_asks_for_the_format_if_its_name_does_not_settle_it(kv, client, tmp_path, name):
    client.put("a", "1")
    result = kv("export", "--file", tmp_path / name)
    assert (result.exit_code, "--format" in result.stderr, list(tmp_path.glob(name))) == (2, True, [])
    for option in ("--format=ndjson", "--with-end"):
        assert kv("export", "--file", tmp_path / name, option).exit_code == 0
        assert kv("import", tmp_path / name).exit_code == 0


def test_an_export_fails_if_the_format_of_its_name_cannot_hold_a_key(kv, client, tmp_path):
    client.put("logo", b"\xff")
    result = kv("export", "--file", tmp_path / "a.properties")
    assert (result.exit_code, "is binary" in result.stderr) == (2, True)
    assert not (tmp_path / "a.properties").exists()


@pytest.mark.parametrize("name", ["a.env", ".env.local", ".envrc"])
@pytest.mark.parametrize(
    "data", [{"logo": b"\xff"}, {"a-b": b"1", "a/b": b"2"}, {"OPTIND": b"a[$(echo 1)]"}], ids=str
)
def test_an_env_file_is_kept_if_the_export_would_be_unsafe_to_source(kv, client, tmp_path, name, data):
    path = tmp_path / name
    client.put("LINES", "24")
    client.put("help", "a[$1]")
    assert kv("export", "--file", path).exit_code == 0
    before = path.read_text()
    assert kv("export", "--file", path, "--with-end").exit_code == 2
    for key, value in data.items():
        client.put(key, value)
    result = kv("export", "--file", path)
    assert (result.exit_code, path.read_text()) == (2, before)
    assert all(repr(key) in result.stderr for key in data)
    assert kv("export", "--file", path, "--format", "ndjson").exit_code == 0


@pytest.mark.parametrize("source", ["command", "client", "HTTP"])
def test_an_export_that_is_cut_between_lines_is_rejected(kv, client, source):
    client.put("p/a", "1")
    client.put("p/b", "2")
    with urlopen(f"{client.endpoints[0]}/v1/export") as response:
        sources = {"command": kv("export").stdout_bytes, "client": b"".join(client.export_lines())}
        whole = sources.get(source, response.read())
    intact = kv("import", "-", stdin=whole)
    assert (intact.exit_code, messages(intact)) == (0, "")
    cut = kv("import", "-", stdin=whole.splitlines(keepends=True)[0])
    assert (cut.exit_code, "truncated" in cut.stderr) == (1, True)


def test_an_export_whose_end_line_is_dropped_announces_none(kv, client):
    client.put("a", "1")
    request = Request(f"{client.endpoints[0]}/v1/export", headers={"User-Agent": "raftkv-python"})
    with urlopen(request) as response:  # The command of 0.11.0 saves all but the last line.
        of_old_client = response.readline()
    assert kv("export", "--no-end").stdout_bytes == of_old_client
    result = kv("import", "-", "--strict", stdin=of_old_client)
    assert (result.exit_code, messages(result)) == (0, "")


@pytest.mark.parametrize(
    ("line", "is_valid"),
    [
        ('"value":"1","content_type":"text"', False),
        ('"value":"1","ttl":"soon"', False),
        ('"value":"1","note":"x"', False),
        ('"value":"1","if_revision":0', False),
        ('"value":"1","if_revision":"0"', False),
        (f'"value":"{"x" * (2 << 20)}"', False),
        ('"op":"incr","by":"one"', False),
        ('"op":"increment"', False),
        ('"op":"incr"', True),
        ('"op":"append","value":"1"', True),
        ('"op":"touch","ttl":"1h"', True),
        ('"op":"delete"', True),
        ('"op":"get"', True),
        ('"value":"1","idempotency_key":"once-only-0123456789","idempotency_ttl":"1h"', True),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_dry_run_rejects_what_the_import_rejects(kv, client, line, is_valid):
    revision = client.put("a", "0").revision
    text = f'{{"key":"new","value":"1","if_revision":0}}\n{{"key":"a",{line}}}\n'.encode()
    preview = kv("import", "-", "--dry-run", stdin=text)
    assert (preview.exit_code, "line 2: " in preview.stderr) == (0 if is_valid else 2, not is_valid)
    assert ("1 created" in preview.stderr, client.revision()) == (True, revision)
    assert kv("import", "-", stdin=text).exit_code == preview.exit_code


@pytest.mark.parametrize(
    ("lines", "exit_code"),
    [
        (['"key":"text","op":"incr"'], 2),
        (['"key":"new","op":"touch","ttl":"1h"'], 2),
        (['"key":"text","op":"delete"', '"key":"text","op":"touch","ttl":"1h"'], 2),
        (['"key":"text","value":"-1"', '"key":"text","op":"incr"'], 0),
        (['"key":"new","op":"incr"', '"key":"new","op":"touch","ttl":"1h"'], 0),
    ],
)
def test_a_dry_run_checks_an_operation_against_its_key(kv, client, lines, exit_code):
    client.put("text", "x")
    text = "".join(f"{{{line}}}\n" for line in lines).encode()
    assert [kv("import", "-", *mode, stdin=text).exit_code for mode in (["--dry-run"], [])] == [exit_code] * 2


def test_a_dry_run_rejects_a_file_that_is_too_large(kv, tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in/large").write_bytes(bytes(2 << 20))
    assert kv("import", tmp_path / "in", "--dry-run").exit_code == 2


def test_a_word_keeps_its_quotes_in_a_list_that_also_has_it_without(kv):
    text = b'a: [no, "no", {b: "0644", c: 0644}, no]\n'
    assert kv("import", "-", stdin=text).exit_code == 0
    assert yaml.safe_load(kv("export", "--format", "yaml").stdout) == yaml.safe_load(text)


def test_piped_rows_are_unambiguous_for_any_key_and_value(kv, client):
    data = {"a\tb": b"1\n2\\n'", "c": b"$'x'", "d\n": b'"plain\\" \xff'}
    for key, value in data.items():
        client.put(key, value)
    rows = [line.split(b"\t") for line in kv("get", "--prefix", "").stdout_bytes.splitlines()]

    def unquoted(cell):
        if not cell.startswith(b"$'"):
            return cell
        return subprocess.run([b"bash", b"-c", b"printf %s " + cell], capture_output=True, check=True).stdout

    assert {unquoted(key).decode(): unquoted(value) for key, value in rows} == data
    assert [line.count("\t") for line in kv("list").stdout.splitlines()] == [4] * 4


def test_a_transaction_file_may_be_utf16_with_comments(kv, client):
    text = '// note\r\n{"success": [{"put": {"key": "a", "value": "é"}}]}\r\n'
    assert kv("txn", "-", stdin=text.encode("utf-16")).exit_code == 0
    assert stored(client) == {"a": "é".encode()}


@pytest.mark.parametrize("format", ["ndjson", "dir"])
@pytest.mark.slow
def test_the_largest_value_that_etcds_api_stores_can_be_imported(kv, client, tmp_path, format):
    value = bytes(ETCD_VALUE_BYTES_MAX)  # As text in JSON, it is six times as long.
    client.txn(success=[{"put": {"key": "big", "value": value}}])
    assert kv("export", "--format", format, "--file", tmp_path / "out").exit_code == 0
    result = kv("import", tmp_path / "out", "--prefix", "copy/")
    assert result.exit_code == 0, result.output
    assert client.get("copy/big").value == value
    with pytest.raises(BadRequest, match=f"at most {ETCD_VALUE_BYTES_MAX} are allowed"):
        client.txn(success=[{"put": {"key": "big", "value": value + b"x"}}])


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.team("big", proxy=True)
def test_the_largest_value_that_etcds_api_stores_can_be_edited(
    kv, client, monkeypatch, tmp_path, is_overwritten
):
    old, new = b"o" * ETCD_VALUE_BYTES_MAX, b"n" * ETCD_VALUE_BYTES_MAX
    lease = client.grant_lease(60)
    client.txn(success=[{"put": {"key": "big", "value": old, "content_type": "text/plain", "lease": lease}}])

    def edit(filename: str) -> None:
        Path(filename).write_bytes(new)
        if is_overwritten:
            client.put("big", "theirs", content_type="text/plain", lease=lease)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("click.edit", edit)
    assert kv("edit", "big").exit_code == (4 if is_overwritten else 0)
    (item,) = client.list("big")
    assert (item.content_type, item.lease) == ("text/plain", lease)
    assert item.value == (b"theirs" if is_overwritten else new)
