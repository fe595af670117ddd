"""Reads etcd's settings from wherever an installation keeps them. PURE.

The result maps the names of etcd's flags, without dashes in front and without `experimental-`, to their
values as text. Every function raises ValueError.
"""

from __future__ import annotations

import io
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

import yaml
from dotenv import dotenv_values

EtcdSettings = dict[str, str]

# The sections of etcd's YAML file, and the prefix that their keys have as flags.
_SECTIONS = {"client-transport-security": "", "peer-transport-security": "peer-"}
_FLAG = re.compile(r"\s*--?[a-z]")


def from_flags(words: Sequence[str]) -> EtcdSettings:
    """`words` may begin with the program. etcd has only flags, so a word after a flag is its value."""
    settings, name = {}, None
    for number, word in enumerate(words):
        if _FLAG.match(word):
            flag, equals, value = word.lstrip("-").partition("=")
            settings[_name(flag)] = value if equals else "true"
            name = None if equals else _name(flag)
        elif name is not None:
            settings[name], name = word, None
        elif number or not word.endswith("etcd"):
            raise ValueError(f"{word!r} is neither a flag of etcd nor the value of one")
    return settings


def from_environment(environment: Mapping[str, str | None]) -> EtcdSettings:
    """Also reads the flags that units pass on from variables, such as `ETCD_OPTS` and `DAEMON_ARGS`."""
    settings: EtcdSettings = {}
    flags: EtcdSettings = {}
    for variable, value in environment.items():
        if not value or not (variable.startswith("ETCD_") or variable == "DAEMON_ARGS"):
            continue
        if _FLAG.match(value):
            flags |= from_flags(shlex.split(value))
        elif variable.startswith("ETCD_"):
            settings[_name(variable.removeprefix("ETCD_").lower().replace("_", "-"))] = value
    return settings | flags


def _from_variables_file(text: str) -> EtcdSettings:
    """The file is only about etcd, so flags in a variable of any name are etcd's."""
    text = re.sub(r"(?m)^\s*[#;].*", "", text).replace("\\\n", "")  # systemd's comments and continued lines
    variables = {
        f"ETCD_{name}" if _FLAG.match(value or "") else name: value
        for name, value in dotenv_values(stream=io.StringIO(text), interpolate=False).items()
    }
    settings = from_environment(variables)
    for name, value in settings.items():
        if re.search(r"\$[{(\w]", value):
            raise ValueError(f"{name} is {value!r}, which refers to a variable; write out its value")
    return settings


def from_file(text: str) -> EtcdSettings:
    """Reads etcd's YAML file, the manifest of a Pod that runs etcd, or a file of `ETCD_*` variables."""
    if re.search(r"(?m)^\[(Unit|Service)\]", text):
        raise ValueError(
            "it is a systemd unit. Give its EnvironmentFile as --file, set the variables of its Environment "
            "lines, and put the flags of its ExecStart after --"
        )
    if re.search(r"(?m)^\s*(export\s+)?(ETCD_\w+|DAEMON_ARGS)=", text):
        return _from_variables_file(text)
    try:
        document = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError(f"it is not YAML: {error}") from error
    if document is None:  # Debian's file has only comments at first.
        return {}
    if not isinstance(document, dict):
        raise ValueError("it has neither ETCD_* variables nor a YAML mapping")
    return _from_pod(document) if "kind" in document else _from_yaml(document)


def _from_yaml(document: Mapping[Any, Any], prefix: str = "") -> EtcdSettings:
    settings: EtcdSettings = {}
    for key, value in document.items():
        if key in _SECTIONS and isinstance(value, dict):
            settings |= _from_yaml(value, _SECTIONS[key])
        elif value is not None:
            # Only these two are named differently as flags.
            name = f"cert-{key}" if key in ("allowed-cn", "allowed-hostname") else str(key)
            settings[_name(prefix + name)] = _text(value)
    return settings


def _from_pod(pod: Mapping[str, Any]) -> EtcdSettings:
    try:
        (container,) = (entry for entry in pod["spec"]["containers"] if entry["name"] == "etcd")
        words = [*container.get("command", ()), *container.get("args", ())]
        variables = {entry["name"]: entry.get("value") for entry in container.get("env", ())}
        is_indirect = container.get("envFrom") or None in variables.values() or "$(" in " ".join(words)
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError("it is not the manifest of a Pod with one container named etcd") from error
    if is_indirect:
        raise ValueError("the Pod gets some settings only when it starts; give the flags that etcd runs with")
    return from_environment(variables) | from_flags(words)


def _name(flag: str) -> str:
    return flag.removeprefix("experimental-")


def _text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(_text, value))
    return str(value).lower() if isinstance(value, bool) else str(value)
