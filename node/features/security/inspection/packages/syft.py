"""Runs syft (https://github.com/anchore/syft) on the layers of an image."""

from __future__ import annotations

import errno
import hashlib
import os
import resource
import signal
import subprocess
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from consensus.model.manifest import OCI_MANIFEST
from node.features.security.inspection.model import ImageRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.units import format_size

POLL_SECONDS = 0.1
CHUNK_BYTES = 1024**2
MIN_UNPACKED_BYTES = 512 * 1024**2  # An image may unpack to this size plus MAX_EXPANSION times its own.
MAX_EXPANSION = 100

# syft recognizes the compression of a layer by its content, as container runtimes do.
_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"
_CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
# A layer need not have entries for its directories, but syft lists the files of this one only if some layer has one.
_LISTED_DIRECTORY = "var/lib/dpkg/status.d"

# With a file of its own, syft does not search for a configuration. Most of the settings turn off work on single files.
_CONFIGURATION = {
    "check-for-app-update": False,
    "default-catalogers": ["image"],
    "select-catalogers": ["-file", "-pe-binary-package-cataloger"],
    "parallelism": 2,
    "file": {"metadata": {"selection": "none"}},
    "relationships": {"package-file-ownership": False},
    "unknowns": {"executables-without-packages": False, "unexpanded-archives": False},
    "cache": {"ttl": "0"},
    "source": {"image": {"max-layer-size": "1PB"}},  # `_wait` enforces the limit.
}


class SyftOutput(NamedTuple):
    """syft's own JSON report, and its CycloneDX document."""

    report: bytes
    sbom: bytes


def run_syft(request: ImageRequest, layers: IO[bytes]) -> SyftOutput:
    """Run syft in a temporary directory.

    Raises:
        InspectionFailed: syft cannot read the image, or it exceeds a limit.
        OSError: syft was killed, or the disk is full.
    """
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        _write_layout(directory / "image", request, layers)
        (directory / "configuration.json").write_bytes(msgspec.json.encode(_CONFIGURATION))
        (directory / "unpacked").mkdir()

        _scan(directory, request)
        return SyftOutput((directory / "report.json").read_bytes(), (directory / "sbom.json").read_bytes())


def _write_layout(layout: Path, request: ImageRequest, layers: IO[bytes]) -> None:
    """Write an OCI layout with the layers. Its manifest and config are new, so the image's own cannot mislead syft."""
    blobs = layout / "blobs/sha256"
    blobs.mkdir(parents=True)

    def write_blob(media_type: str, content: bytes) -> dict[str, object]:
        checksum = hashlib.sha256(content).hexdigest()
        (blobs / checksum).write_bytes(content)
        return {"mediaType": media_type, "digest": f"sha256:{checksum}", "size": len(content)}

    descriptors = [write_blob(_LAYER_TYPE, _lowest_layer())]
    for layer in request.layers:
        name = layer.digest.partition(":")[2][:64]  # syft accepts only SHA-256, and does not verify it.
        with (blobs / name).open("wb") as file:
            for offset in range(0, layer.size_bytes, CHUNK_BYTES):
                file.write(layers.read(min(CHUNK_BYTES, layer.size_bytes - offset)))
        descriptors.append({"mediaType": _LAYER_TYPE, "digest": f"sha256:{name}", "size": layer.size_bytes})

    layer_ids = [descriptor["digest"] for descriptor in descriptors]
    config = write_blob(_CONFIG_TYPE, msgspec.json.encode({"rootfs": {"type": "layers", "diff_ids": layer_ids}}))
    manifest = write_blob(
        OCI_MANIFEST, msgspec.json.encode({"schemaVersion": 2, "config": config, "layers": descriptors})
    )
    (layout / "index.json").write_bytes(msgspec.json.encode({"schemaVersion": 2, "manifests": [manifest]}))


def _lowest_layer() -> bytes:
    """Return a layer with only the entry of _LISTED_DIRECTORY. It lies below the image, so it hides nothing."""
    entry = tarfile.TarInfo(_LISTED_DIRECTORY)
    entry.type = tarfile.DIRTYPE
    end_of_archive = bytes(2 * tarfile.BLOCKSIZE)
    return entry.tobuf() + end_of_archive


def _scan(directory: Path, request: ImageRequest) -> None:
    command = [
        request.program,
        "scan",
        "oci-dir:image",
        "--config=configuration.json",
        "--source-name=image",
        f"--source-version={request.digest}",
        "--output=syft-json=report.json",
        "--output=cyclonedx-json@1.6=sbom.json",
    ]
    environment = {"HOME": str(directory), "TMPDIR": str(directory / "unpacked"), **_go_settings()}
    image_bytes = sum(layer.size_bytes for layer in request.layers)
    limit_bytes = min(request.max_unpacked_bytes, MIN_UNPACKED_BYTES + MAX_EXPANSION * image_bytes)

    with subprocess.Popen(command, cwd=directory, env=environment, stderr=subprocess.PIPE) as process:  # noqa: S603
        try:
            errors = _wait(process, directory / "unpacked", limit_bytes)
        finally:
            process.kill()

    if process.returncode == -signal.SIGKILL:  # The machine lacks memory, which is no fault of the image.
        raise OSError(errno.EINTR, "syft was killed")
    if process.returncode and os.strerror(errno.ENOSPC).lower() in errors:
        raise OSError(errno.ENOSPC, "syft found the disk full")
    if process.returncode:
        raise InspectionFailed(f"syft failed: {errors}")


def _go_settings() -> dict[str, str]:
    """Return the variables that make Go collect garbage rarely, until syft has used half of its memory."""
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_DATA)
    soft_limit = "off" if limit_bytes == resource.RLIM_INFINITY else str(limit_bytes // 2)
    return {"GOMAXPROCS": "2", "GOGC": "400", "GOMEMLIMIT": soft_limit}


def _wait(process: subprocess.Popen[bytes], unpacked: Path, limit_bytes: int) -> str:
    """Return syft's errors as one line. syft unpacks layers and archives without a limit, so their size is watched."""
    while True:
        with suppress(subprocess.TimeoutExpired):
            _, errors = process.communicate(timeout=POLL_SECONDS)
            return " ".join(errors.decode(errors="replace").split())

        if _size_of_files(unpacked) > limit_bytes:
            raise InspectionFailed(f"the unpacked image exceeds the limit of {format_size(limit_bytes)}")


def _size_of_files(directory: Path) -> int:
    size_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # syft has deleted it in the meantime.
                size_bytes += Path(parent, name).stat().st_size
    return size_bytes
