"""Writes an image as one file that `docker load`, containerd and registries accept.

The file is a tar with an OCI layout, https://github.com/opencontainers/image-spec, for one or more platforms:

    oci-layout          the version of the layout
    index.json          names the image
    blobs/sha256/…      its index, and each platform's manifest, configuration and layers
    manifest.json       the same images for Docker before version 25, which does not read the index

Users, ports, environment and the rest of the configuration come from the last stage of cluster/Dockerfile.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import shlex
import shutil
import tarfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

NANOSECONDS = {"s": 1_000_000_000, "m": 60_000_000_000}
OCI = "application/vnd.oci.image"


# --- the configuration, from a Dockerfile ----------------------------------------------------------------


def configuration(dockerfile: str, arguments: Mapping[str, str]) -> dict[str, Any]:
    """Returns the container configuration of the last stage. COPY is ignored: the caller has the files."""
    last_stage = re.split(r"^FROM .*\n", dockerfile, flags=re.MULTILINE)[-1]
    lines = [line for line in last_stage.splitlines() if not line.startswith("#")]
    values: dict[str, str] = {}
    config: dict[str, Any] = {"Env": [], "Labels": {}, "ExposedPorts": {}, "Volumes": {}}
    for instruction in "\n".join(lines).replace("\\\n", " ").splitlines():
        keyword, _, rest = instruction.partition(" ")
        match keyword:
            case "" | "COPY":
                pass
            case "ARG":
                name, _, default = rest.partition("=")
                values[name] = arguments.get(name, default)
            case "LABEL":
                config["Labels"] |= _pairs(rest, values)
            case "ENV":
                config["Env"] += [f"{name}={value}" for name, value in _pairs(rest, values).items()]
            case "USER":
                config["User"] = rest
            case "WORKDIR":
                config["WorkingDir"] = rest
            case "VOLUME":
                config["Volumes"] |= {path: {} for path in rest.split()}
            case "EXPOSE":
                config["ExposedPorts"] |= {f"{port}/tcp": {} for port in rest.split()}
            case "ENTRYPOINT" | "CMD":
                config[keyword.capitalize()] = json.loads(rest)
            case "HEALTHCHECK":
                config["Healthcheck"] = _health_check(rest)
            case _:
                raise ValueError(f"{keyword} is not supported in the last stage of the Dockerfile")
    return config


def _pairs(text: str, values: Mapping[str, str]) -> dict[str, str]:
    filled = re.sub(r"\$(\w+)", lambda match: values[match[1]], text)
    return dict(item.split("=", 1) for item in shlex.split(filled))


def _health_check(text: str) -> dict[str, Any]:
    options, _, command = text.partition(" CMD ")
    config: dict[str, Any] = {"Test": ["CMD", *json.loads(command)]}
    for name, value in re.findall(r"--([\w-]+)=(\S+)", options):
        key = name.title().replace("-", "")
        config[key] = int(value) if value.isdigit() else int(value[:-1]) * NANOSECONDS[value[-1]]
    return config


# --- layers ----------------------------------------------------------------------------------------------


def write_layer(root: Path, layer: Path, *, owners: Mapping[str, int], modified: int) -> None:
    """Writes the tree under `root`, sorted and with one timestamp. Paths not in `owners` belong to root."""

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = owners.get(entry.name, 0)
        entry.uname = entry.gname = ""
        entry.mtime = modified
        return entry

    with tarfile.open(layer, "w", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(root.iterdir()):
            tar.add(path, path.name, filter=normalize)


# --- the file --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Image:
    """An image for one architecture, amd64 or arm64. The layers are tar files, lowest first."""

    machine: str
    configuration: Mapping[str, Any]
    layers: Sequence[Path]


def write_image(file: Path, name: str, images: Sequence[Image], *, created: str, compressed: bool) -> None:
    """Writes the images as `name`, such as raftkv:0.1.0. Docker before version 25 gives that name to the
    first image, and calls the second one raftkv:0.1.0-arm64.
    """
    with tarfile.open(file, "w", format=tarfile.PAX_FORMAT) as tar:
        archive = _Archive(tar)
        manifests, for_docker = [], []
        for image in images:
            manifest, names = _add_image(archive, image, created=created, compressed=compressed)
            manifests.append(manifest | {"platform": {"architecture": image.machine, "os": "linux"}})
            tag = name if image is images[0] else f"{name}-{image.machine}"
            for_docker.append({**names, "RepoTags": [tag]})
        index = archive.add_json(f"{OCI}.index.v1+json", _index(manifests))
        tag = name.rpartition(":")[2]
        reference = {
            "org.opencontainers.image.ref.name": tag,
            "io.containerd.image.name": f"docker.io/library/{name}",
        }
        archive.add("index.json", _json(_index([index | {"annotations": reference}])))
        archive.add("manifest.json", _json(for_docker))
        archive.add("oci-layout", _json({"imageLayoutVersion": "1.0.0"}))


def _index(manifests: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    return {"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": manifests}


def _add_image(
    archive: _Archive, image: Image, *, created: str, compressed: bool
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the image's index entry and its manifest.json entry for older Docker versions."""
    contents = [_digest(layer) for layer in image.layers]
    configuration = {
        "architecture": image.machine,
        "os": "linux",
        "created": created,
        "config": image.configuration,
        "rootfs": {"type": "layers", "diff_ids": contents},
        "history": [{"created": created, "created_by": "scripts/image"} for _ in contents],
    }
    config_descriptor = archive.add_json(f"{OCI}.config.v1+json", configuration)
    layers = [archive.add_layer(layer, compressed=compressed) for layer in image.layers]
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": config_descriptor,
        "layers": layers,
    }
    names = {
        "Config": _blob_path(config_descriptor["digest"]),
        "Layers": [_blob_path(item["digest"]) for item in layers],
    }
    return archive.add_json(f"{OCI}.manifest.v1+json", manifest), names


class _Archive:
    """Adds each blob once."""

    def __init__(self, tar: tarfile.TarFile) -> None:
        self._tar = tar
        self._added: set[str] = set()

    def add(self, name: str, content: bytes) -> None:
        self._add_stream(name, io.BytesIO(content), len(content))

    def add_json(self, media_type: str, value: Mapping[str, Any]) -> dict[str, Any]:
        """Adds a JSON blob and returns its OCI descriptor."""
        content = _json(value)
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.add(_blob_path(digest), content)
        return {"mediaType": media_type, "digest": digest, "size": len(content)}

    def add_layer(self, layer: Path, *, compressed: bool) -> dict[str, Any]:
        """Adds a layer blob and returns its OCI descriptor."""
        media_type = f"{OCI}.layer.v1.tar"
        if compressed:
            packed = layer.with_suffix(".gz")
            with (
                layer.open("rb") as source,
                packed.open("wb") as file,
                # Omitting the name and the time keeps the output reproducible.
                gzip.GzipFile(filename="", mode="wb", compresslevel=6, fileobj=file, mtime=0) as target,
            ):
                shutil.copyfileobj(source, target)
            layer, media_type = packed, f"{media_type}+gzip"
        digest, size = _digest(layer), layer.stat().st_size
        with layer.open("rb") as content:
            self._add_stream(_blob_path(digest), content, size)
        return {"mediaType": media_type, "digest": digest, "size": size}

    def _add_stream(self, name: str, stream: IO[bytes], size: int) -> None:
        if name not in self._added:
            self._added.add(name)
            entry = tarfile.TarInfo(name)
            entry.size = size
            self._tar.addfile(entry, stream)


def _json(value: Any) -> bytes:
    return json.dumps(value, indent=1).encode()


def _digest(file: Path) -> str:
    with file.open("rb") as stream:
        return f"sha256:{hashlib.file_digest(stream, 'sha256').hexdigest()}"


def _blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"
