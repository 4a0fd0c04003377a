"""Scans in this process, with reports that were recorded from the real syft.

A test with a new image fails until its report has been recorded. To record it, install syft with
`.ci/install-clients syft`, and run the test with MERIDIAN_RECORD_SYFT=1. To record all reports again, for example with
another version of syft, delete `syft_reports.jsonl` first.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import IO

import msgspec
import pytest
from msgspec.structs import replace

from chaos.harness.images import digest_of
from node.features.security.inspection.model import ImageRequest, Layer, PackageList
from node.features.security.inspection.packages import syft
from node.features.security.inspection.packages.image import SyftReport, catalog_image
from node.features.security.inspection.packages.syft import SyftOutput, run_syft
from node.features.security.inspection.sandbox import InspectionFailed, find_syft
from node.features.security.scanning import jobs, members

DIGEST = "sha256:" + "a" * 64
MAX_UNPACKED_BYTES = 20 * 1024**3
IS_RECORDING = os.environ.get("MERIDIAN_RECORD_SYFT") == "1"
RECORDINGS = Path(__file__).with_name("syft_reports.jsonl")


class _Component(msgspec.Struct):
    name: str
    purl: str = ""


class _Sbom(msgspec.Struct, rename="camel"):
    bom_format: str
    spec_version: str
    components: list[_Component] = []


class _Recording(msgspec.Struct, omit_defaults=True):
    """The parts of syft's output that matter, or its error. `layers` is a hash of the uncompressed layers."""

    layers: str
    report: SyftReport | None = None
    sbom: _Sbom | None = None
    error: str = ""


def real_syft() -> str:
    """Return the path of the installed syft, or skip the test."""
    return find_syft() or pytest.skip("syft is not installed; run .ci/install-clients syft")


def image_request(layers: Sequence[bytes], program: str, max_unpacked_bytes: int = MAX_UNPACKED_BYTES) -> ImageRequest:
    """Return the request for an image that has these layers, lowest first."""
    descriptors = tuple(Layer(digest_of(layer), len(layer)) for layer in layers)
    return ImageRequest(DIGEST, descriptors, program, max_unpacked_bytes)


def use_recordings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process act as if it had syft, whether or not it is installed."""
    monkeypatch.setattr(syft, "run_syft", _replay)
    set_syft_path(monkeypatch, "recorded")


def set_syft_path(monkeypatch: pytest.MonkeyPatch, path: str | None) -> None:
    """Set the path at which the nodes in this process find syft."""
    for module in (jobs, members):
        monkeypatch.setattr(module, "find_syft", lambda: path)


def catalog(*layers: bytes) -> PackageList:
    """Return the packages of an image that has these layers, from its recorded report."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        use_recordings(monkeypatch)
        return catalog_image(image_request(layers, "recorded"), io.BytesIO(b"".join(layers)))


def _replay(request: ImageRequest, stream: IO[bytes]) -> SyftOutput:
    layers = [stream.read(layer.size_bytes) for layer in request.layers]
    key = hashlib.sha256(b"".join(map(_uncompressed, layers))).hexdigest()[:16]
    if key not in _recordings():
        _recordings()[key] = _record(key, request, layers)

    recording = _recordings()[key]
    if recording.sbom is None:
        raise InspectionFailed(recording.error)
    sbom = {**msgspec.to_builtins(recording.sbom), "metadata": {"component": {"version": request.digest}}}
    return SyftOutput(msgspec.json.encode(recording.report), msgspec.json.encode(sbom))


def _uncompressed(layer: bytes) -> bytes:
    """The output of gzip differs between versions of zlib."""
    try:
        return gzip.decompress(layer)
    except gzip.BadGzipFile, EOFError:
        return layer


@cache
def _recordings() -> dict[str, _Recording]:
    lines = RECORDINGS.read_bytes() if RECORDINGS.exists() else b""
    return {recording.layers: recording for recording in msgspec.json.Decoder(_Recording).decode_lines(lines)}


def _record(key: str, request: ImageRequest, layers: list[bytes]) -> _Recording:
    if not IS_RECORDING:
        raise AssertionError("syft's report of this image has not been recorded: see tests/support/security/catalog.py")

    try:
        output = run_syft(replace(request, program=real_syft()), io.BytesIO(b"".join(layers)))
    except InspectionFailed as error:
        recording = _Recording(key, error=str(error))
    else:
        report = msgspec.json.decode(output.report, type=SyftReport)
        recording = _Recording(key, report, msgspec.json.decode(output.sbom, type=_Sbom))

    with RECORDINGS.open("ab") as file:
        file.write(msgspec.json.encode(recording) + b"\n")
    return recording
