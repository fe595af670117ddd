"""The file formats of `raftkv kv import` and `raftkv kv export`. Nothing here talks to a cluster.

A reader turns a file into `Record`s, and a writer turns `Entry`s into a file that reads back the same.
Readers keep values as they were written (`no`, `1.10` and `007` stay text), and never choose between two
meanings: they raise `Ambiguous`, which names the option that settles it. NDJSON is streamed; the other
formats are parsed in memory.

    records.py       what all readers and writers share
    source.py        opens a file, a pipe or a directory
    documents.py     detects the format of anything but NDJSON, and calls its reader
    checkout.py      recognizes an incomplete Git checkout, or a failed download
    streams.py       gzip, encodings and lines
    ndjson.py        raftkv's own format, with its checksum
    other_stores.py  the records of Consul and etcd
    nested.py        trees as keys: shared by json_file.py, yaml_file.py and toml_file.py
    value_types.py   their numbers, booleans and lists, which content types record
    env_file.py, properties_file.py, csv_file.py, directory.py
"""

import re
from pathlib import Path

IMPORT_FORMATS = ("ndjson", "json", "yaml", "toml", "env", "properties", "csv", "consul", "etcd")
EXPORT_FORMATS = ("ndjson", "json", "yaml", "env", "sh", "properties", "csv", "dir")
ENV_DIALECTS = ("dotenv", "node", "docker")
CSV_DIALECTS = ("spreadsheet", "plain")

_SUFFIXES = {
    ".ndjson": "ndjson",
    ".jsonl": "ndjson",
    ".json": "json",
    ".jsonc": "json",
    ".yaml": "yaml",
    ".yml": "yaml",
    ".toml": "toml",
    ".env": "env",
    ".envrc": "env",
    ".sh": "env",
    ".bash": "env",
    ".zsh": "env",
    ".properties": "properties",
    ".ini": "ini",
    ".cfg": "ini",
    ".csv": "csv",
    ".tsv": "csv",
}
_ENV_NAME = re.compile(r"\A\.env|\.env(rc)?\.")


def format_of_name(name: str) -> str | None:
    """Recognizes names such as `app.yaml.gz`, `.env` and `.env.local`. raftkv has no reader for "ini"."""
    name = Path(name).name.lower().removesuffix(".gz")
    suffix_format = _SUFFIXES.get("." + name.rpartition(".")[2]) if "." in name else None
    return suffix_format or ("env" if _ENV_NAME.search(name) else None)
