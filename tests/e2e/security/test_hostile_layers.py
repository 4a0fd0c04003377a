"""A real node that scans hostile layers neither grows nor writes outside its scratch directory."""

from __future__ import annotations

import gzip
import re
import tarfile
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from chaos.harness import procfs
from chaos.harness.node import NodeProcess
from node.features.placement.gc.unknown import COUNT_FILE
from node.runtime.launch import SCRATCH_DIRECTORY
from tests.support.content import MIB
from tests.support.nodes import running_node
from tests.support.security.images import image_of, python_image
from tests.support.security.layers import jar, layer, link, python_package
from tests.support.security.remote import enforce, final_report, push, refusal

pytestmark = pytest.mark.slow


def bomb(compress: Callable[[bytes], bytes], name: str) -> bytes:
    """Return a layer with one file of 2 GiB."""
    entry = tarfile.TarInfo(name)
    entry.size = 2048 * MIB
    return compress(entry.tobuf()) + compress(bytes(MIB)) * 2049


def unreadable_layers() -> dict[str, tuple[bytes, str]]:
    """Return each layer and the expected reason."""
    return {
        "gzip": (bomb(gzip.compress, "zeros"), "the unpacked image exceeds the limit"),
        "zstd": (bomb(zstd.compress, "zeros"), "the unpacked image exceeds the limit"),
        "truncated": (layer(python_package("flask", "1"))[:-30], "syft failed"),
    }


def escaping_layers(outside: Path) -> dict[str, tuple[bytes, int]]:
    """Return each layer and the highest number of packages that a container could have in its root.

    syft copies jar files to disk, so the escapes use that name.
    """
    package = jar({"META-INF/maven/org/escaped/pom.properties": "groupId=org\nartifactId=escaped\nversion=1.0\n"})
    relative_path = f"{'../' * 20}{outside}"
    return {
        "traversal": (layer({f"{relative_path}/escaped.jar": package}), 1),
        "relative-link": (layer({"a": link(relative_path), "a/escaped.jar": package}), 1),
        "absolute-link": (layer({"a": link(str(outside)), "a/escaped.jar": package}), 1),
        "hard-link": (layer({"escaped.jar": link("../../../identity", tarfile.LNKTYPE)}), 0),
    }


def files_outside(node: NodeProcess) -> set[Path]:
    """Return the paths beside and below the node's directory, except for its data and its sockets."""
    own = (node.data_dir, node.runtime_dir)
    return {path for path in node.directory.parent.rglob("*") if not any(map(path.is_relative_to, own))}


def test_bombs_fail_with_a_reason_and_paths_stay_in_the_root(tmp_path: Path) -> None:
    with running_node(tmp_path / "node", gateways=1) as node, node.client() as client:
        node.change_settings(scan={"repositories": ["**"]})
        enforce(node, "prod", vulnerabilities={"unscanned": "allow", "not_covered": "allow"})
        push(client, "prod/app", python_image(flask="1"), "first")
        assert final_report(node, "prod/app", "first")["status"] == "completed"
        assert refusal(client, "prod/app", "first") == ""
        files, peaks = files_outside(node), {pid: procfs.peak_bytes(pid) for pid in node.pids()}
        assert node.process
        before = procfs.memory_bytes(node.process.pid)

        with procfs.MemorySampler(node.process.pid) as memory:
            for tag, (content, reason) in unreadable_layers().items():
                push(client, "prod/app", image_of(content), tag)
                report = final_report(node, "prod/app", tag)
                assert (report["status"], bool(re.search(reason, report["reason"]))) == ("failed", True), report
                assert f"its scan failed: {report['reason']}" in refusal(client, "prod/app", tag)

            for tag, (content, packages) in escaping_layers(tmp_path).items():
                push(client, "prod/app", image_of(content), tag)
                report = final_report(node, "prod/app", tag)
                assert report["packages"] <= packages, tag

        assert node.pids() == [*peaks]
        assert all(procfs.peak_bytes(pid) - peak < 32 * MIB for pid, peak in peaks.items())
        assert memory.peak_bytes - before < 1024 * MIB  # This includes syft.
        assert set((node.data_dir / SCRATCH_DIRECTORY).iterdir()) <= {node.data_dir / COUNT_FILE}
        assert files_outside(node) == files
        assert not [*tmp_path.rglob("escaped.jar")]
        assert max(path.lstat().st_size for path in tmp_path.rglob("*") if "wal" not in path.parts) < 64 * MIB
        assert not node.errors_logged()
