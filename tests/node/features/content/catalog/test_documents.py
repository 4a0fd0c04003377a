"""The README, values and license of charts and models."""

from __future__ import annotations

import gzip
import tarfile
from pathlib import Path

import pytest

from node.features.content.catalog.documents import MAX_ARCHIVE_BYTES, MAX_DOCUMENT_BYTES, documents_in_archive
from node.local.artifacts import BuiltBlob, build_layer, build_manifest, json_blob
from tests.support.console.client import Browser, Document
from tests.support.console.images import push_built
from tests.support.management import managed_node

KIT = "application/vnd.kitops.modelkit"


def header(name: str, size_bytes: int, member_type: bytes = tarfile.REGTYPE) -> bytes:
    member = tarfile.TarInfo(name)
    member.size = size_bytes
    member.type = member_type
    return member.tobuf(tarfile.GNU_FORMAT)


def test_documents_of_subcharts_are_left_out() -> None:
    files = {"app/charts/db/README.md": b"db", "app/README.md": b"app", "app/values.yaml": b"a: 1", "app/x": b"x"}
    assert documents_in_archive(build_layer(files).content) == {"readme": "app", "values": "a: 1"}


def test_values_are_those_that_helm_uses() -> None:
    names = ("app/values.yaml", "app/values.yaml", "app/VALUES.yaml")
    archive = b"".join(header(name, 1) + str(number).encode().ljust(512) for number, name in enumerate(names))
    assert documents_in_archive(archive) == {"values": "1"}


@pytest.mark.parametrize(
    "archive",
    [b"\x1f\x8bnot gzip", b"x" * 2048, header("a", -512), header("a", 1 << 60), header("a", 0, tarfile.XHDTYPE) * 5000],
    ids=["broken gzip", "no archive", "negative size", "huge size", "chain of extended headers"],
)
def test_malformed_archive_has_no_documents(archive: bytes) -> None:
    assert documents_in_archive(archive) == {}


def test_compressed_archive_is_read_only_up_to_the_limits() -> None:
    large_readme = header("README.md", MAX_ARCHIVE_BYTES) + bytes(MAX_ARCHIVE_BYTES)
    documents = documents_in_archive(gzip.compress(large_readme + header("LICENSE", 0), compresslevel=1))
    assert list(documents) == ["readme"]
    assert len(documents["readme"]) == MAX_DOCUMENT_BYTES + len("\n…")


async def test_modelkit_shows_its_card_license_files_and_client(data_dir: Path) -> None:
    kitfile = {
        "package": {"name": "tiny", "license": "Apache-2.0"},
        "model": {"path": "tiny.gguf"},
        "docs": [{"path": "README.md"}, {"path": "LICENSE"}],
    }
    layers = [
        BuiltBlob(f"{KIT}.model.v1.tar", b"weights"),
        build_layer({"README.md": b"---\ntags: [hidden]\n---\n# The card"}, f"{KIT}.docs.v1.tar+gzip"),
        build_layer({"LICENSE": b"The terms"}, f"{KIT}.docs.v1.tar+gzip"),
    ]
    async with managed_node(data_dir) as api:
        await push_built(
            api.node, "team/tiny", build_manifest(json_blob(f"{KIT}.config.v1+json", kitfile), layers), "1"
        )
        browser = Browser(api, "http://localhost")
        overview = await browser.get("/ui/images/team/tiny:1")
        contents = Document(await browser.get("/ui/images/team/tiny:1?tab=contents")).text

    for expected in ("kit pull --plain-http localhost/team/tiny:1", "<dd>tiny</dd>", "Apache-2.0", "<h2>The card</h2>"):
        assert expected in overview.text
    assert "[hidden]" not in overview.text
    for expected in ("tiny.gguf", "README.md", "The terms"):
        assert expected in contents
