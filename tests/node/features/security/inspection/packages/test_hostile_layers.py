"""Malicious and damaged layers end as a failure with a reason, with flat memory and no files left behind."""

from __future__ import annotations

import gzip
import io
import lzma
import sqlite3
import tarfile
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from node.features.security.inspection.model import CATALOG_LAYER, LayerRequest
from node.features.security.inspection.packages import archive
from node.features.security.inspection.packages import layer as layer_module
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from tests.support.security.catalog import MAX_UNPACKED_BYTES, catalog
from tests.support.security.layers import debian_system, jar, layer, link, npm_package
from tests.support.seeds import examples

MIB = 1024**2
PLAIN = layer({"a": "x" * 2000, "b": "y"}, "none")


def header(name: str, size: int, kind: bytes = tarfile.REGTYPE, pax: dict[str, str] | None = None) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size, entry.type, entry.pax_headers = size, kind, pax or {}
    return entry.tobuf(tarfile.PAX_FORMAT if pax else tarfile.GNU_FORMAT)


def bomb(first: bytes, compression: str = "zstd") -> bytes:
    """Return a layer in which 1 GiB of zeros follows `first`."""
    compress = gzip.compress if compression == "gzip" else zstandard.compress
    return compress(first) + compress(bytes(MIB)) * 1025


def sparse(size: int) -> bytes:
    return header("a", 0, pax={"GNU.sparse.map": "0,0", "GNU.sparse.size": str(size)}) + bytes(1024)


CASES = {
    "loop of links": (layer({"a": link("b"), "b": link("a"), "./a/b/c": "x"}), "writes /a/b/c through a loop"),
    "pax header": (bomb(header("a", 1024 * MIB, tarfile.XHDTYPE)), "tar header of more than"),
    "long name": (bomb(PLAIN[:2560] + header("a", 1024 * MIB, tarfile.GNUTYPE_LONGNAME)), "tar header of more than"),
    "chain of headers": (header("a", 0, tarfile.XHDTYPE) * 5000, "not a valid tar"),
    "negative size": (PLAIN[:2560] + header("a", -512) + bytes(1024), "not a valid tar"),
    "sparse file": (sparse(2**50), "decompression bomb"),
    "deep jar": (layer({"a.jar": jar({"a.jar": jar({"a.jar": jar({"a.jar": jar({"a.jar": ""})})})})}), "zip bomb"),
    "text": (b"This is not a layer.\n" * 100, "not a valid tar"),
    "truncated content": (PLAIN[:1024], "ends too early"),
    "truncated header": (PLAIN[:2600], "ends too early"),
    "truncated gzip": (gzip.compress(PLAIN)[:-4], "not a valid tar"),
    "truncated zstd": (zstandard.compress(PLAIN[:2560]) + zstandard.compress(PLAIN[2560:])[:-4], "ends too early"),
    "truncated xz": (lzma.compress(PLAIN, preset=0)[:-4], "ends too early"),
    "damaged bzip2": (b"BZh9" + bytes(100), "not a valid tar"),
    "zeros between gzip members": (gzip.compress(PLAIN[:2560]) + b"\0" + gzip.compress(PLAIN[2560:]), "other data"),
    "both tar and zstd": (header("P*M\x18", 0) + PLAIN, "both as a tar archive and as compressed data"),
    "entry after half an end marker": (PLAIN[:2560] + bytes(512) + PLAIN[2560:], "invalid header"),
    "damaged header": (PLAIN[:2560] + b"?" + PLAIN[2561:], "invalid header"),
    "dpkg syntax": (layer({"var/lib/dpkg/status": "Package: a\nnonsense"}), "dpkg .* malformed: line 2"),
    "dpkg field": (layer({"var/lib/dpkg/status": "Package: a\n"}), "no field 'Version'"),
    "apk": (layer({"lib/apk/db/installed": "V:1\n"}), "apk database .* is malformed"),
    "rpm": (layer({"var/lib/rpm/rpmdb.sqlite": "nonsense" * 100}), "rpm database .* is malformed"),
}


@pytest.mark.parametrize("case", CASES)
def test_layer_fails_with_a_reason(case: str) -> None:
    content, reason = CASES[case]
    with pytest.raises(InspectionFailed, match=reason):
        catalog(content)


def test_unusual_entries_of_ordinary_images_are_accepted() -> None:
    entries = {
        "./": link("", tarfile.DIRTYPE),
        "/dev/null": link("", tarfile.CHRTYPE),
        "etc/mtab": link("/proc/mounts"),
        "usr/lib/a": link("../../lib/a"),
        "caf\udce9/" + "long" * 100: link("", tarfile.FIFOTYPE),
    }
    content = sparse(MIB)[:-1024] + layer({**entries, **npm_package("a", "1")}, "none")
    assert catalog(content).packages == ("pkg:npm/a@1",)


@pytest.mark.parametrize(
    "content",
    [bomb(header("a", 1024 * MIB), "gzip"), bomb(PLAIN), layer({"a.jar": jar({f"{n}.jar": "" for n in range(99)})})],
    ids=["file", "after the end", "wide jar"],
)
def test_unpacked_size_is_limited(content: bytes) -> None:
    with pytest.raises(InspectionFailed, match=r"limit of 2\.0 MiB"):
        catalog(content, max_unpacked_bytes=2 * MIB)


@pytest.mark.parametrize(
    ("module", "limit", "reason"),
    [
        (archive, "MAX_ENTRIES", "more than 1 entries"),
        (layer_module, "MAX_CATALOG_BYTES", "too many packages"),
        (layer_module, "MAX_BODY_BYTES", "too many packages"),
    ],
)
def test_counts_are_limited(module: object, limit: str, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, limit, 1)
    with pytest.raises(InspectionFailed, match=reason):
        catalog(layer(debian_system(11, {"a": "1"})))


def test_an_rpm_database_cannot_run_an_endless_query(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        rows = "WITH RECURSIVE r(blob) AS (SELECT 1 UNION ALL SELECT 1 FROM r) SELECT blob FROM r WHERE blob = 0"
        database.execute(f"CREATE VIEW Packages AS {rows}")
    with pytest.raises(InspectionFailed, match="malformed"):
        catalog(layer({"var/lib/rpm/rpmdb.sqlite": (tmp_path / "db").read_bytes()}))


POM = {"META-INF/maven/a/b/pom.properties": "groupId=a\nartifactId=b\nversion=1"}
SAMPLE = layer({"a.jar": jar({"b.jar": jar(POM)}, 0), **debian_system(11, {"a": "1"}), **npm_package("a", "1")}, "none")


@settings(max_examples=examples(60))
@given(st.dictionaries(st.integers(0, 4095), st.integers(0, 255), max_size=4))
def test_damage_causes_no_other_error(changes: dict[int, int]) -> None:
    content = bytes(changes.get(index, byte) for index, byte in enumerate(SAMPLE[:5120]))
    with suppress(InspectionFailed):
        layer_module.catalog_layer(LayerRequest(len(content), MIB, use_syft=False), io.BytesIO(content))


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("case", "reason"),
    [("bomb", "decompression bomb"), ("pax header", "tar header"), ("traversal", "malformed")],
)
async def test_sandbox_needs_little_memory_and_leaves_no_files(case: str, reason: str, tmp_path: Path) -> None:
    outside = {f"{tmp_path}/a.jar": "x", "../../../../a.jar": "x"}
    traversal = layer({**outside, "link": link(str(tmp_path)), "link/b.jar": "x", "var/lib/dpkg/status": "nonsense"})
    content = {"bomb": bomb(header("a", 1024 * MIB)), "traversal": traversal}.get(case) or CASES[case][0]

    async def stream() -> AsyncIterator[bytes]:
        yield content

    request = LayerRequest(len(content), MAX_UNPACKED_BYTES, use_syft=False)
    with pytest.raises(InspectionFailed, match=reason):
        await CATALOG_LAYER.run(request, tmp_path / "scratch", ProcessLimits(memory_bytes=96 * MIB), stream())
    assert [each.name for each in tmp_path.rglob("*")] == ["scratch"]  # noqa: ASYNC240
