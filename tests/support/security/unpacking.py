"""The comparison of the scanner's view of an image with the files that real Podman unpacks."""

from __future__ import annotations

import ctypes
import errno
import hashlib
import io
import json
import os
import re
import stat
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from node.features.security.inspection.model import LayerRequest
from node.features.security.inspection.packages import archive
from node.features.security.inspection.packages.archive import LayerReader, decode_path
from node.features.security.inspection.packages.filesystem import EntryType
from node.features.security.inspection.packages.layer import catalog_layer
from node.features.security.inspection.packages.stack import LayerStack
from tests.clients.workspace import find_program
from tests.support.deploy.containers import Podman, empty_podman
from tests.support.deploy.tools import run_unchecked
from tests.support.security.catalog import MAX_UNPACKED_BYTES, catalog
from tests.support.security.generated_layers import generated_image

_OCI = "application/vnd.oci.image"
_LIBC = ctypes.CDLL(None, use_errno=True)
_OPENAT2 = 437  # The same number on all architectures.
_RESOLVE_IN_ROOT = 0x10

Tree = dict[str, bytes | str]  # The content of a file, "directory", or "-> TARGET".


class Unpacked(NamedTuple):
    """The files of an image, and the name of the npm package at each path at which Linux finds one."""

    tree: Tree
    packages: dict[str, str]


class Refused(Exception):
    """Podman cannot unpack the image."""


def check_generated_image(seed: int, drivers: Sequence[str], cases: int) -> None:
    """Check that the scanner sees the files that Podman unpacks, and lists or reports all packages and no others."""
    layers = generated_image(seed, drivers, cases)
    listed = listed_packages(layers)
    stack = _stack(layers)
    reported = {file.path for file in stack.files() if any(isinstance(result, str) for result in file.results)}

    installed: set[str] = set()
    for driver in drivers:
        unpacked = unpack(layers, driver)
        differences = scanned_tree(layers, driver).items() ^ unpacked.tree.items()
        assert not differences, f"with {driver}, only the scanner or only Podman has {differences}"
        missed = {path for path, name in unpacked.packages.items() if name not in listed} - reported
        assert not missed, f"with {driver}, these packages are neither listed nor reported: {missed}"
        installed.update(unpacked.packages.values())

    assert len(listed & installed) >= cases // 2, "the image has too few packages to show anything"
    if len(drivers) == 2:
        assert listed <= installed, f"no driver has the listed packages {listed - installed}"


def listed_packages(layers: list[bytes]) -> set[str]:
    """Return the names of the npm packages that the scanner lists."""
    return {url.removeprefix("pkg:npm/").removesuffix("@1") for url in catalog(*layers).packages}


def scanned_tree(layers: list[bytes], driver: str) -> Tree:
    """Return the files that the scanner expects with a driver."""
    contents = [
        [item.content.read() if item.content else b"" for item in LayerReader(*_call(layer)).entries()]
        for layer in layers
    ]
    stack = _stack(layers)

    tree: Tree = {}
    for path, node in (stack.overlay if driver == "overlay" else stack.copied).walk():
        if node.type == EntryType.FILE:
            tree[path] = contents[node.layer][node.position]
        elif node.type != EntryType.SPECIAL:
            tree[path] = "directory" if node.type == EntryType.DIRECTORY else f"-> {node.target}"
    return tree


def unpack(layers: list[bytes], driver: str) -> Unpacked:
    """Return what Podman mounts for an image with these layers, or raise Refused."""
    find_program("podman")
    with empty_podman(driver) as podman, _mounted(podman, layers) as root:
        tree: Tree = {}
        packages: dict[str, str] = {}
        for path in _walk(root):
            name = _scanner_name(path.relative_to(root))
            mode = _mode(path)
            if stat.S_ISLNK(mode):
                tree[name] = f"-> {_scanner_name(os.readlink(path))}"  # noqa: PTH115
            elif stat.S_ISDIR(mode):
                tree[name] = "directory"
            elif stat.S_ISREG(mode):
                tree[name] = path.read_bytes()
            if path.name == "node_modules":
                packages |= _packages_in(root, path.relative_to(root))
        return Unpacked(tree, packages)


def _stack(layers: list[bytes]) -> LayerStack:
    return LayerStack(catalog_layer(*_call(layer)) for layer in layers)


def _call(layer: bytes) -> tuple[LayerRequest, io.BytesIO]:
    return LayerRequest(len(layer), MAX_UNPACKED_BYTES, use_syft=False), io.BytesIO(layer)


def _scanner_name(path: Path | str) -> str:
    return decode_path(os.fsencode(path))


def _walk(root: Path) -> Iterator[Path]:
    for directory, directories, files in os.walk(root):
        yield from (Path(directory, name) for name in directories + files)


def _mode(path: Path) -> int:
    try:
        return path.lstat().st_mode
    except OSError:  # overlayfs lists some whiteouts, and directories whose redirect it refuses.
        return 0


def _packages_in(root: Path, node_modules: Path) -> dict[str, str]:
    names = []
    with suppress(OSError), _opened(root, node_modules) as directory:
        names = os.listdir(directory)  # noqa: PTH208

    packages = {}
    for path in (node_modules / name / "package.json" for name in names):
        with suppress(OSError), _opened(root, path) as file:
            if package := re.fullmatch(rb'\{"name": "([\w-]+)", "version": "1"\}', os.read(file, 10_000)):
                packages[_scanner_name(path)] = package[1].decode()
    return packages


@contextmanager
def _opened(root: Path, path: Path) -> Iterator[int]:
    """Open a path as Linux does for a process that has this root."""
    how = struct.pack("QQQ", os.O_RDONLY, 0, _RESOLVE_IN_ROOT)
    root_descriptor = os.open(root, os.O_PATH)
    arguments = (_OPENAT2, root_descriptor, os.fsencode(path), how, ctypes.c_size_t(len(how)))
    descriptor = _LIBC.syscall(*arguments)
    while descriptor < 0 and ctypes.get_errno() == errno.EAGAIN:  # Any process's rename or mount can disturb "..".
        descriptor = _LIBC.syscall(*arguments)
    os.close(root_descriptor)
    if descriptor < 0:
        raise OSError(f"cannot open {path}")
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _mounted(podman: Podman, layers: list[bytes]) -> Iterator[Path]:
    _write_layout(podman.directory / "image", layers)
    # Podman makes the image's name from this path, so it must not have the random characters of the directory.
    pull = run_unchecked("podman", "pull", "--quiet", "oci:image", cwd=podman.directory, variables=podman.variables)
    if pull.returncode:
        raise Refused(pull.stderr)

    image = pull.stdout.strip()
    try:
        yield Path(podman("image", "mount", image))
    finally:
        podman("image", "unmount", image)


def _write_layout(layout: Path, layers: list[bytes]) -> None:
    """Write an OCI image layout. Podman detects the compression of each layer, whatever its media type."""
    (layout / "blobs/sha256").mkdir(parents=True)

    def put(content: bytes, kind: str) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        (layout / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    diff_ids = [f"sha256:{hashlib.sha256(_decompressed(layer)).hexdigest()}" for layer in layers]
    config = {"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}
    manifest = {
        "schemaVersion": 2,
        "config": put(json.dumps(config).encode(), "config.v1+json"),
        "layers": [put(layer, "layer.v1.tar+gzip") for layer in layers],
    }
    index = {"schemaVersion": 2, "manifests": [put(json.dumps(manifest).encode(), "manifest.v1+json")]}
    (layout / "index.json").write_text(json.dumps(index))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


def _decompressed(layer: bytes) -> bytes:
    try:
        return b"".join(archive.decompress(io.BytesIO(layer)))
    except ValueError:
        return b""
