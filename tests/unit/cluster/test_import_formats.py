"""The file formats of import and export: what each file means, and that every export reads back."""

import gzip
import io
import json
import os
import subprocess
import tempfile
from base64 import b64decode
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats import (
    csv_file,
    directory,
    env_file,
    json_file,
    ndjson,
    properties_file,
    source,
    streams,
    yaml_file,
)
from cluster.formats.records import Altered, Ambiguous, Entry, FormatError
from raftkv.api.rest.keyspace.batch_lines import LINE_BODIES
from raftkv.client.encoding import bytes_of, key_text
from tests.unit.cluster.sample_data import BYTES, DATA, TEXT
from tests.unit.system.saved_text import saved

__all__ = ["saved"]

HOST = {"db/host": b"db.example.org"}
ETCD_KV = (
    '{"key":"ZGIvaG9zdA==","create_revision":2,"mod_revision":2,"version":1,"value":"ZGIuZXhhbXBsZS5vcmc="}'
)
SAMPLES = {
    "own.ndjson": '# note\n\n{"key":"db/host","value":"db.example.org"}\n',
    "consul.json": json.dumps([{"key": "db/host", "flags": 0, "value": "ZGIuZXhhbXBsZS5vcmc="}], indent="\t"),
    "consul-api.json": '[{"LockIndex":0,"Key":"db/host","Flags":0,"Value":"ZGIuZXhhbXBsZS5vcmc="}]',
    "consul.ndjson": '{"key":"db/host","flags":0,"value":"ZGIuZXhhbXBsZS5vcmc="}\n',
    "etcdctl.json": '{"header":{"revision":2},"kvs":[' + ETCD_KV + '],"count":1}\n',
    "etcd.ndjson": ETCD_KV + "\n",
    "etcd-jq.json": json.dumps(json.loads(ETCD_KV), indent=2),
    "records.json": '[{"key": "db/host", "value": "db.example.org"}]',
    "nested.json": '// note\n{\n  "db": {"host": "db.example.org"}, /* note */\n}\n',
    "nested.yaml": "# note\n---\ndb:\n\n  host: db.example.org # note\n",
    "nested.toml": '# note\n[db]\nhost = "db.example.org"\n',
    "app.env": "# note\n\nexport db/host=db.example.org # note\n",
    "comma.csv": "key,value\ndb/host,db.example.org\n",
    "pandas.csv": ",key,value\n0,db/host,db.example.org\n",
    "array.ndjson": '[{"key": "db/host", "value": "db.example.org"}]',
    "padded.csv": 'key, value\ndb/host, "db.example.org"\n',
    "excel.csv": "sep=;\nProduction settings;;\n;;\nKey;Value;\ndb/host;db.example.org;\n;;\n",
    "reordered.tsv": 'Value\tOwner\tName\n# note\n"db.example.org"\tops\tdb/host\n',
}


def read(data, name="-", format=None, report=lambda _: None, **choices):
    if not isinstance(data, Path):
        data = io.BytesIO(data.encode() if isinstance(data, str) else data)
    batches = source.read(data, name, format, report, **choices)
    return {entry.key: bytes_of(entry.operation["value"]) for batch in batches for entry in batch}


@pytest.mark.parametrize("name", SAMPLES)
def test_each_format_is_detected_however_it_was_saved(name, saved):
    data = saved(SAMPLES[name])
    assert read(data, name) == HOST
    assert read(data) == HOST
    assert read(gzip.compress(data[:9]) + gzip.compress(data[9:]), name + ".gz") == HOST


def test_a_file_may_arrive_one_byte_at_a_time(saved, monkeypatch):
    monkeypatch.setattr(streams, "CHUNK_BYTES", 1)
    assert read(gzip.compress(saved(SAMPLES["own.ndjson"]))) == HOST


def test_a_compressed_pipe_yields_what_has_arrived_without_waiting_for_more(saved):
    text = SAMPLES["own.ndjson"]
    data = saved(text)
    reader, writer = os.pipe()
    os.set_blocking(reader, False)  # A read that would wait raises instead.
    with open(reader, "rb") as pipe, open(writer, "wb", buffering=0) as open_end:
        open_end.write(gzip.compress(data[:9]) + gzip.compress(data[9:]))
        chunks, received = streams.utf8_chunks(pipe), b""
        while b"example.org" not in received:
            received += next(chunks)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (
            "a.yaml",
            "no: no\nv: 1.10\nzip: 01234\nat: 12:30",
            {"no": "no", "v": "1.10", "zip": "01234", "at": "12:30"},
        ),
        ("a.yaml", "a:\nb: ~\nc: 'null'\nnull: {}", {"a": "", "b": "", "c": "null", "null": "{}"}),
        (
            "a.yaml",
            "a: [1.10, no, '2', 007, true, ~, {b: c}]",
            {"a": '[1.10,"no","2","007",true,null,{"b":"c"}]'},
        ),
        ("a.yaml", "a: &a {x: 1, y: 2}\nb: {y: 3, <<: *a}", {"a/x": "1", "a/y": "2", "b/x": "1", "b/y": "3"}),
        ("a.yaml", "a: {<<: [{x: 1}, {x: 2}]}", {"a/x": "1"}),
        ("a.yaml", "---\n---\na: 1\nb: |\n  two\n  lines\n", {"a": "1", "b": "two\nlines\n"}),
        ("a.yaml", "- key: port\n  value: 5432", {"port": "5432"}),
        (
            "a.json",
            '{"a": 1.10, "b": 1e400, "c": true, "d": null}',
            {"a": "1.10", "b": "1e400", "c": "true", "d": ""},
        ),
        ("a.json", '{"a": [false, 18446744073709551617]}', {"a": "[false,18446744073709551617]"}),
        ("a.json", '[{"key": "dir/", "flags": 0, "value": ""}]', {"dir/": ""}),
        ("a.json", '{"header": {"cluster_id": 1, "revision": 1, "raft_term": 2}}', {}),
        ("a.json", '{"header": {"title": "x"}, "count": 3}', {"header/title": "x", "count": "3"}),
        ("a.ndjson", '{"key":"test","value":"abcd"}', {"test": "abcd"}),
        (
            "a.toml",
            "m = 0o755\nv = 1.10\nd = 2026-01-02\nb = true",
            {"m": "0o755", "v": "1.10", "d": "2026-01-02", "b": "true"},
        ),
        (
            "a.toml",
            "[[s]]\nn = 1\n[a.b]\nx = ''\n[[s]]\nn = false",
            {"s": '[{"n":1},{"n":false}]', "a/b/x": ""},
        ),
        (
            ".env",
            "A=\nB='x # y'\nC=\"1\\n2\"\nD=a=b\nE=${HOME}",
            {"A": "", "B": "x # y", "C": "1\n2", "D": "a=b", "E": "${HOME}"},
        ),
        (
            ".env.local",
            "A='\\\\host\\share'\nB=\"\\$5\"\nC='1\n2'",
            {"A": "\\\\host\\share", "B": "$5", "C": "1\n2"},
        ),
        (".env", r'A="\\$5"' + "\nB=C:\\new", {"A": r"\$5", "B": r"C:\new"}),
        (
            "a.properties",
            'a.b=Order #1\n! note\nc : K\\u00f6ln\nd C:\\\\x\ne="q"\nf=1,\\\n  2\ng\\=h\n',
            {"a.b": "Order #1", "c": "Köln", "d": "C:\\x", "e": '"q"', "f": "1,2", "g=h": ""},
        ),
        ("a.cfg", "[db]\nport = 5432", {"db/port": "5432"}),
        ("a.cfg", "a: 'b'", {"a": "b"}),
        ("-", "shop.city=Bonn", {"shop.city": "Bonn"}),
        ("a.csv", 'key;value\na;"1;\n""2"""\nb;1,5\nc;\'x', {"a": '1;\n"2"', "b": "1,5", "c": "'x"}),
        ("empty.csv", "\n", {}),
    ],
)
def test_values_are_kept_as_written(name, text, expected):
    assert read(text, name) == {key: value.encode() for key, value in expected.items()}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.csv", "key,value,owner\na,1,ops", {"a": "1"}),
        ("a.csv", "key,value\na,'#fff'\nb,'tis\nc,''", {"a": "'#fff'", "b": "'tis", "c": "''"}),
        ("a.env", "A=$(date)\nB=Order #1\nC= # fill this in", {"A": "$(date)", "B": "Order", "C": ""}),
        ("a.env", r'A="\\host\$x\\"', {"A": "\\host$x\\"}),
        ("-", "a=1\n#---\nb=2", {"a": "1", "b": "2"}),
        ("-", '[{"key": "a", "flags": "0", "value": "MQ=="}]', {"a": "1"}),
        ("-", '[{"Key": "a", "ModifyIndex": 7, "Value": "MQ=="}]', {"a": "1"}),
        ("-", '{"kvs": [' + ETCD_KV + "]}", {"db/host": "db.example.org"}),
        ("-", '{"kvs": [{"key": "a"}]}', {"kvs": '[{"key":"a"}]'}),
    ],
)
def test_a_file_that_follows_its_dialect_raises_no_doubt(name, text, expected):
    assert read(text, name, report=pytest.fail) == {key: value.encode() for key, value in expected.items()}


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    ("name", "document"),
    [
        ("-", {"key": "abc", "host": "db"}),
        ("-", {"key": "abc"}),
        ("-", {"key": "abc", "flags": "-v"}),
        ("-", {"_end": "2026", "host": "db"}),
        ("a.json", {"key": "abc", "value": "1", "region": "eu"}),
        ("a.json", {"key": "abc", "op": "equals"}),
    ],
)
def test_a_document_may_have_the_field_names_of_a_record(name, document, indent):
    expected = {key: value.encode() for key, value in document.items()}
    assert read(json.dumps(document, indent=indent), name) == expected


def test_a_record_may_have_every_field_of_a_batch_line():
    assert set(ndjson.OPERATIONS) == LINE_BODIES.keys()
    assert ndjson.PUT_FIELDS | {"op"} == set(LINE_BODIES["put"].__struct_fields__)


@pytest.mark.parametrize("format", ["json", "ndjson", "yaml"])
@pytest.mark.parametrize(
    ("values", "is_ambiguous"),
    [
        (["ZGIuZXhhbXBsZS5vcmc=", ""], True),
        (["ODAw"], True),
        (["/w=="], True),
        (["true", "8080", "prod", "postgres", ""], False),
        (["c2VjcmV0", "plain text!"], False),
    ],
)
def test_a_consul_file_without_flags_is_not_taken_for_text(values, is_ambiguous, format, monkeypatch):
    monkeypatch.setattr(streams, "CHUNK_BYTES", 1)
    stored = {f"key{number}": value.encode() for number, value in enumerate(values)}
    items = [{"key": key, "value": value.decode()} for key, value in stored.items()]
    texts = {"json": json.dumps(items), "ndjson": "\n".join(map(json.dumps, items)), "yaml": yaml.dump(items)}
    assert read(texts[format], format=format) == stored
    if is_ambiguous:
        with pytest.raises(Ambiguous, match=f"--format consul .* --format {format} "):
            read(texts[format])
        assert read(texts[format], format="consul") == {
            key: b64decode(value) for key, value in stored.items()
        }
    else:
        assert read(texts[format]) == stored


BILLION_LAUGHS = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(12))


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.yaml", "a: 1\nb: 2\na: 3", "line 3 has the duplicate YAML key 'a'"),
        ("a.properties", "a=1\nb=C:\\users", r"line 2 has a \\u"),
        ("a.properties", "a=5 €".encode("cp1252"), "line 1 is not valid UTF-8"),
        ("-", "[db]\nhost = db.example.org", "doesn't read INI"),
        ("a.env", r'A="C:\new\table"', "backslashes that may be escapes or text"),
        ("a.env", r'A="\\host\share"', "backslashes that may be escapes or text"),
        ("a.yaml", "a:\n\tb: 1", "line 2 .* indent with spaces"),
        ("a.yaml", "a/b: 1\na: {b: 2}", "'a/b' has two different values"),
        ("a.yaml", "a: !vault secret", "line 1 has the YAML tag !vault"),
        ("a.yaml", "a: &a [*a]", "undefined or recursive"),
        ("a.yaml", "a: {{ name }}", "template"),
        ("a.yaml", "a:\n\tb: 1", "line 2 is not YAML"),
        ("a.yaml", BILLION_LAUGHS, "aliases expand to more than"),
        ("a.yaml", "a: " + "[" * 5000, "nested too deeply|nesting depth"),
        ("a.json", "[" * 100_000, "nested too deeply"),
        ("a.json", '{"a": 1, "a": 2}', "duplicate name 'a'"),
        ("a.json", '{"a": {\n"b": "1', "line 2.* truncated"),
        ("a.json", '{"a": "\\ud83d"}', "surrogate"),
        ("a.json", '{\n"key": "a",\n"value": "b"\n}', "either one record or"),
        (
            "a.json",
            '[{"key": "a", "flags": 0, "value": "plain!"}]',
            "Consul value in item 1 is not valid base64",
        ),
        ("a.json", '{"header":{},"kvs":[{"key":"YQ==","mod_revision":2}],"count":1}', "--keys-only"),
        ("a.json", '{"header":{},"kvs":[' + ETCD_KV + '],"more":true,"count":2}', "only 1 of 2 keys"),
        ("a.ndjson", '{"key":"a","value":"1"}\n{"key":"b","val', "line 2 .* may be truncated"),
        ("a.toml", "a = 1\na = 2", "not TOML"),
        ("a.env", "A=1\n\nA=2", r"two different values \(line 1 and line 3\)"),
        ("a.env", "A=1\n\nB", "line 3 is not a .env assignment"),
        ("a.env", "A='cut", "line 1 is not a .env assignment"),
        ("a.csv", "a,1\nb,2", "no header row"),
        ("a.csv", "Settings;\nId;Content\na;1", 'no column named "key" or "value": line 2 has id, content'),
        ("a.csv", "name,price\na,1", 'no column named "value": line 1 has name, price'),
        ("a.csv", "key\na", "needs two columns"),
        ("a.csv", "key,value\na,1,5", "line 2 has more cells"),
        ("a.csv", "key,value\na,1\nb", "line 3 has fewer cells"),
        ("a.csv", 'key,value\na,"cut', "line 2 is not CSV"),
        ("a.csv", "key,value\ncity,Zürich".encode("cp1252"), "line 2 is not valid UTF-8"),
        ("a.properties", "a=1\ncity=Köln".encode("latin-1"), "line 2 is not valid UTF-8; save the file as"),
        ("a.env", "A=12".encode("utf-16")[:-1], "not valid UTF-16-LE; save the file as UTF-8"),
        ("-", gzip.compress(b"a: 1\n", mtime=0) + b"more", "gzip data is damaged"),
        ("a.xlsx", b"PK\x03\x04", "Excel"),
        ("-", 'db.host = "x"', "pass --format env or --format toml"),
        ("-", "db/host\ndb.example.org", "not recognized"),
        ("-", gzip.compress(b"a: 1\n", mtime=0)[:-4], "gzip data is truncated"),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_a_malformed_or_ambiguous_file_is_rejected_with_its_cause(name, data, message):
    with pytest.raises(FormatError, match=message):
        read(data, name)


@pytest.mark.parametrize(
    ("name", "text", "option", "expected"),
    [
        ("a.yaml", "a: 1\n---\nb: 2", "document all", {"a": b"1", "b": b"2"}),
        ("-", "a: 1\n---\nb: 2", "document all", {"a": b"1", "b": b"2"}),
        ("a.properties", "a=1\n#---\nb=2", "document all", {"a": b"1", "b": b"2"}),
        ("-", "a.b=x\n#---\nc=y", "document all", {"a.b": b"x", "c": b"y"}),
        ("app.conf", "shop.city=Bonn # note", "format env", {"shop.city": b"Bonn"}),
        ("a.cfg", '[db]\nhost = "one"', "format toml", {"db/host": b"one"}),
        ("a.ini", "path=a;b", "format env", {"path": b"a;b"}),
        ("a.env", "A=`id`", "dialect node", {"A": b"id"}),
        ("-", "A=`id`", "dialect dotenv", {"A": b"`id`"}),
        ("a.env", r'A="\d+\t"', "dialect dotenv", {"A": b"\\d+\t"}),
        ("a.env", r'A="Q:\nWhy?"', "dialect dotenv", {"A": b"Q:\nWhy?"}),
        ("a.csv", "key,value,content_type\ntls,'true,", "dialect spreadsheet", {"tls": b"true"}),
        ("-", "name,value\n'007,x", "dialect spreadsheet", {"007": b"x"}),
        ("a.csv", "key,value\ntls,'true", "dialect plain", {"tls": b"'true"}),
        ("a.csv", "key,value\na ,1", "dialect plain", {"a ": b"1"}),
        ("a.csv", "key,value,content_type,encoding\n a,'1.0,,", "dialect spreadsheet", {" a": b"1.0"}),
        ("-", '[{"key": "a", "flags": 42, "value": "MQ=="}]', "format consul", {"a": b"1"}),
        ("-", '{"key": "a", "flags": 42, "value": "MQ=="}', "format consul", {"a": b"1"}),
        ("-", '{"key": "YQ==", "value": "MQ==", "version": 1}', "format etcd", {"a": b"1"}),
        ("-", '{"key": "a", "value": "1", "tll": "5"}', "format ndjson", {"a": b"1"}),
        (
            "-",
            '{\n"key": "a", "value": "1", "ttl": 5}',
            "format json",
            {"key": b"a", "value": b"1", "ttl": b"5"},
        ),
    ],
)
def test_an_ambiguous_file_is_rejected_with_the_option_that_settles_it(name, text, option, expected):
    with pytest.raises(Ambiguous, match=f"--{option}"):
        read(text, name)
    assert read(text, name, **dict([option.split()])) == expected


def test_a_format_without_a_doubt_is_preferred():
    assert read('a="\\b"\nb=[1, 2]', report=pytest.fail) == {"a": b"\b", "b": b"[1,2]"}


@pytest.mark.parametrize(
    ("dialect", "values"),
    [
        ("dotenv", ["`a", "1\t\n", "x#y", "q"]),
        ("node", ["a #'b'", "1\\t\n", "x", "q"]),
        ("docker", ["`a #'b'`", r'"1\t\n"', "x#y", "'q' # note"]),
    ],
)
def test_each_dialect_of_env_has_its_own_meaning(dialect, values):
    text = "# note\n\nA=`a #'b'`\nB=\"1\\t\\n\"\nC=x#y\nD='q' # note"
    assert read(text, dialect=dialect) == dict(zip("ABCD", map(str.encode, values), strict=True))


@pytest.mark.parametrize(
    ("name", "text"),
    [("a.yaml", "a: 1\n---\nb: 2\n---\na: 3"), ("a.properties", "a=1\n#---\nb=2\n#---\na=3")],
)
def test_documents_are_chosen_or_merged_on_request(name, text):
    assert read(text, name, document="2") == {"b": b"2"}
    assert read(text[:-1] + "1", name, document="all") == {"a": b"1", "b": b"2"}
    with pytest.raises(FormatError, match="'a' has two different values"):
        read(text, name, document="all")
    with pytest.raises(FormatError, match="no document 4, only 3"):
        read(text, name, document="4")


@pytest.mark.parametrize(
    ("name", "description"),
    [
        ("consul.json", "Consul's records"),
        ("etcd.ndjson", "etcd's records"),
        ("nested.toml", "TOML"),
        ("app.env", ".env in the dotenv dialect"),
        ("excel.csv", "CSV separated by ';', with keys in the column 'key'"),
    ],
)
def test_the_detected_format_is_named(name, description):
    assert source.read(io.BytesIO(SAMPLES[name].encode()), "-", None, [].append).description == description


def test_a_document_past_the_limit_is_rejected_before_it_is_decompressed(monkeypatch):
    monkeypatch.setattr(streams, "DOCUMENT_BYTES_MAX", 1 << 20)
    with pytest.raises(FormatError, match="larger than 1 MiB"):
        read(gzip.compress(b"x" * (1 << 22))[:-8])


EXPORT = (Path(__file__).parents[2] / "golden/exports/683bbb5.ndjson").read_text()


def count(data, report=pytest.fail):
    return sum(1 for batch in source.read(io.BytesIO(data), "-", None, report) for _ in batch)


def test_a_checksum_survives_resaving_reformatting_and_concatenation(saved):
    assert count(saved(EXPORT + "\n# second part\n" + EXPORT)) == 8
    assert (
        count(saved("\n".join(json.dumps(json.loads(line), indent=2) for line in EXPORT.splitlines()))) == 4
    )


def test_a_changed_export_fails_its_checksum():
    doubts = []
    count(EXPORT.replace("abcd", "abce").encode(), doubts.append)
    assert [(type(doubt), "checksum differs" in doubt.problem) for doubt in doubts] == [(Altered, True)]


def test_an_export_may_follow_other_records_but_not_a_truncated_export():
    lines = list(ndjson.sealed(EXPORT.encode().splitlines(keepends=True)))
    doubts = []
    assert (count(b"".join([*ndjson.unsealed(lines), *lines]), doubts.append), doubts) == (8, [])
    count(b"".join([*lines[:2], *lines]), doubts.append)
    assert ["truncated" in doubt.problem for doubt in doubts] == [True]


def test_an_export_truncated_at_any_byte_is_detected():
    data = b"".join(ndjson.sealed(EXPORT.encode().splitlines(keepends=True))).rstrip()
    assert count(data) == 4
    for length in range(1, len(data)):
        problems = []
        try:
            count(data[:length], problems.append)
        except FormatError as error:
            problems.append(error)
        assert problems, data[:length]


# --- round trips ---


def entries(data):
    return [Entry(key, value) for key, value in sorted(data.items())]


@pytest.mark.parametrize("module", [json_file, yaml_file, csv_file, env_file, properties_file])
def test_a_large_value_round_trips(module):
    """Parsers have limits of their own, such as 128 KiB for a cell of CSV."""
    data, format = {"large": b"v" * 140_000}, module.__name__.rpartition(".")[2].removesuffix("_file")
    assert read(module.write(entries(data)), format=format) == data


@pytest.mark.parametrize("format", ["json", "yaml", "csv"])
@given(DATA)
def test_any_keys_and_values_round_trip(format, data):
    write = {"json": json_file.write, "yaml": yaml_file.write, "csv": csv_file.write}[format]
    text = write(entries(data))
    assert read(text, format=format) == data
    if data.keys() != {"key", "value"}:
        assert read(text) == data


@given(
    st.dictionaries(BYTES.filter(bool).map(key_text), TEXT.map(lambda text: text.replace("\0", "").encode()))
)
def test_any_text_round_trips_through_env(data):
    data = {f"{key}_{number}": value for number, (key, value) in enumerate(data.items())}
    assert read(env_file.write(entries(data))) == data


@given(st.dictionaries(TEXT.filter(bool), TEXT.map(str.encode)))
def test_any_text_round_trips_through_properties(data):
    assert read(properties_file.write(entries(data)), "a.properties") == data


def imported(text, format):
    records = [
        record for batch in source.read(io.BytesIO(text.encode()), "-", format, [].append) for record in batch
    ]
    return [
        Entry(record.key, record.operation["value"], record.operation.get("content_type", "text/plain"))
        for record in records
    ]


NAMES = st.sampled_from(["a", "b", "c.io/d", "e/f/g", "on", "80"])
TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.sampled_from([1.5, "1", "true", "[]"]) | TEXT,
    lambda children: st.lists(children, max_size=3) | st.dictionaries(NAMES, children, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(NAMES, TREES))
def test_a_document_is_exported_with_its_types_and_names(document):
    stored = imported(json.dumps(document), "json")
    assert json.dumps(json.loads(json_file.write(stored)), sort_keys=True) == json.dumps(
        document, sort_keys=True
    )
    assert yaml.safe_load(yaml_file.write(stored)) == document


def test_scalars_that_only_yaml_can_spell_are_exported_as_written():
    text = "a: no\nb: 'no'\nc: 0644\nd: 1.10\ne: [{mode: 0644, tls: True}, 'yes', 1e3]\nf: 2026-01-02\n"
    exported = yaml_file.write(imported(text, "yaml"))
    assert yaml.safe_load(exported) == yaml.safe_load(text)
    assert "d: 1.10\n" in exported


@pytest.mark.parametrize("write", [json_file.write, yaml_file.write])
@given(
    st.dictionaries(
        st.lists(st.sampled_from(["a", "b", ""]), min_size=1, max_size=4).map("/".join).filter(bool),
        st.tuples(
            st.sampled_from(
                ["", "{}", "[1]", "[1, 2]", '{"a":1}', "no", "[NaN]", '[{"$base64":""}]', "[" * 99]
            ),
            st.sampled_from(["application/json", "application/yaml"]),
            st.sampled_from(["", '; slashes="1"', '; slashes="2 3"']),
        ),
    )
)
def test_no_content_type_changes_the_keys_and_values_of_a_round_trip(write, data):
    text = write([Entry(key, value.encode(), kind + slashes) for key, (value, kind, slashes) in data.items()])
    assert read(text) == {key: value.encode() for key, (value, _, _) in data.items()}


@given(DATA)
def test_any_keys_round_trip_through_a_directory_and_stay_inside_it(data):
    with tempfile.TemporaryDirectory() as parent:
        directory.write(entries(data), Path(parent, "out"))
        assert os.listdir(parent) == ["out"]
        assert read(Path(parent, "out")) == data


def test_very_long_and_deep_keys_round_trip(tmp_path):
    data = {"a/" * 2048: b"1", "b" * 4096: b"2", "b" * 4095: b"3", "/" * 590: b"4"}
    directory.write(entries(data), tmp_path)
    assert read(tmp_path) == data
    assert read(json_file.write(entries(data))) == data
    assert read(yaml_file.write(entries(data))) == data


# --- exports read by other programs ---


def test_other_yaml_parsers_read_an_export_as_nested_strings():
    data = {"db/on": b"no", "db/port": b"5432", "db/text": b"a\nb\n", "/etc/x": b"1", "db": b"2"}
    expected = {"db": "2", "db/on": "no", "db/port": "5432", "db/text": "a\nb\n", "/etc": {"x": "1"}}
    assert yaml.safe_load(yaml_file.write(entries(data))) == expected


def test_a_shell_that_sources_an_export_gets_the_values_and_runs_nothing(tmp_path):
    values = ["$(touch ran)", "`touch ran`", "it's $HOME \\", '"; touch ran; "\'', "two\r\nlines\n", "~ * !"]
    data = {f"app/v{number}": value.encode() for number, value in enumerate(values)}
    data["x\ntouch ran"] = b""
    (tmp_path / "out.env").write_bytes(env_file.write(entries(data)).encode())
    script = '. ./out.env; printf "%s\\0" ' + " ".join(f'"$APP_V{number}"' for number in range(len(values)))
    output = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, check=True).stdout
    assert output.decode().split("\0")[:-1] == values
    assert os.listdir(tmp_path) == ["out.env"]


@pytest.mark.parametrize(
    ("data", "message"),
    [({"a": b"\xff"}, "is binary"), ({"a/b": b"", "a.b": b""}, "both be the variable A_B")],
)
def test_the_env_format_rejects_unrepresentable_data(data, message):
    with pytest.raises(FormatError, match=message):
        env_file.write(entries(data))


@pytest.mark.parametrize(
    "value", ["=1+1", "+1", "-1", "@SUM(A1)", "\t=1", "007", "1.10", "1/2", "1e5", "MAR1", "true", "1" * 16]
)
def test_a_spreadsheet_gets_keys_and_values_as_text(value):
    assert f'"\'{value}","\'{value}"' in csv_file.write([Entry(value, value.encode())])


def test_ordinary_cells_are_not_marked():
    assert '"db/port","5432"' in csv_file.write([Entry("db/port", b"5432")])


# --- directories ---


@pytest.mark.parametrize(("size", "files", "groups"), [(1, 600, [256, 256, 88]), (400_000, 7, [3, 3, 1])])
def test_the_files_of_a_directory_are_read_in_bounded_groups(tmp_path, size, files, groups):
    names = [f"{number:03}" for number in range(files)]
    for name in names:
        (tmp_path / name).write_bytes(b"v" * size)
    read = list(source.read(tmp_path, "", None, pytest.fail))
    assert list(map(len, read)) == groups
    assert [record.key for group in read for record in group] == names


def test_a_directory_import_follows_links_inside_it_and_skips_metadata(tmp_path):
    """This is how Kubernetes mounts a ConfigMap."""
    for folder in ("..2026_01_02/db", ".git"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "host").write_bytes(b"db.example.org")
    (tmp_path / "..data").symlink_to("..2026_01_02")
    (tmp_path / "db").symlink_to("..data/db")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "..notes").write_bytes(b"x")
    assert read(tmp_path) == HOST | {"..notes": b"x"}


@pytest.mark.parametrize(
    ("target", "message"),
    [("..", "leaves the directory"), (".", "circular"), ("link", "circular"), ("gone", "broken")],
)
def test_a_directory_import_rejects_other_links(tmp_path, target, message):
    (tmp_path / "link").symlink_to(target)
    with pytest.raises(FormatError, match=message):
        read(tmp_path)


def test_an_export_never_replaces_existing_files(tmp_path):
    (tmp_path / "a").write_bytes(b"mine")
    with pytest.raises(FormatError, match="not an empty directory"):
        directory.write([Entry("a", b"")], tmp_path)
    assert (tmp_path / "a").read_bytes() == b"mine"
