"""OCI layouts as sources and targets, including damaged and hostile ones."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from chaos.harness.images import write_layout_index
from consensus.model.names import RepositoryName, Tag
from node.features.external.client import bulk
from node.features.external.client.bulk import BulkCopy, CopyReport
from node.features.external.client.client import RemoteManifest
from node.features.external.client.copy import ImageCopier, ImageSource
from node.features.external.client.layout import LayoutReader, LayoutWriter, writing_layout
from node.features.external.client.session import RemoteError
from tests.support.content import typed_digest
from tests.support.distribution.memory import MemorySource, entry

APP = RepositoryName("team/app")


async def export(source: ImageSource, directory: Path) -> CopyReport:
    with writing_layout(directory) as layout:
        return await BulkCopy(ImageCopier(source, layout), prefix="", tags=(), workers=2).run([APP], [APP])


def file_of(directory: Path, content: bytes) -> Path:
    return directory / "blobs/sha256" / typed_digest(content).hex


@pytest.fixture
async def source(tmp_path: Path) -> MemorySource:
    """The images that the directory `layout` has."""
    source = MemorySource()
    source.referrer(source.index("team/app:v1", source.image("", b"layer")), b"note")
    source.image("team/app:v2", b"other")
    assert not (await export(source, tmp_path / "layout")).failures
    source.reads.clear()
    return source


async def test_a_layout_can_be_copied_completely(source: MemorySource, tmp_path: Path) -> None:
    report = await export(LayoutReader(tmp_path / "layout"), tmp_path / "copy")
    assert (report.verified_tags, report.verified_manifests, report.failures) == (2, 4, [])
    stored = {each.name for each in (tmp_path / "copy/blobs/sha256").iterdir()}
    assert stored == {each.hex for each in (*source.blobs, *source.manifests)}


async def test_an_export_resumes_and_replaces_damaged_files(source: MemorySource, tmp_path: Path) -> None:
    layout = tmp_path / "layout"
    index = json.loads((layout / "index.json").read_text())
    (layout / "index.json").unlink()  # A killed export has written no index, and leaves a temporary file.
    (layout / "0123.new").write_text("partial")
    file_of(layout, b"layer").write_text("LAYER")
    assert not (await export(source, layout)).failures
    assert source.reads == {typed_digest(b"layer"): 1}
    assert sorted(each.name for each in layout.iterdir()) == [
        "blobs",
        "index.json",
        "meridian-contents.json",
        "oci-layout",
    ]
    assert sorted(map(str, json.loads((layout / "index.json").read_text())["manifests"])) == sorted(
        map(str, index["manifests"])
    )


@pytest.mark.parametrize("part", ["blob", "manifest", "referrer"])
@pytest.mark.parametrize(
    ("attack", "reason"),
    [("change", "wrong content"), ("link", "symbolic link"), ("pipe", "special file"), ("remove", "no blob|No such")],
)
async def test_a_hostile_file_fails_and_is_not_copied(
    source: MemorySource, tmp_path: Path, part: str, attack: str, reason: str
) -> None:
    child, _, referrer, _ = source.manifests.values()
    content = {"blob": b"layer", "manifest": child.content, "referrer": referrer.content}[part]
    (path := file_of(tmp_path / "layout", content)).rename(tmp_path / "outside")
    if attack == "change":
        path.write_bytes(content[:-1] + b" ")
    elif attack == "link":
        path.symlink_to(tmp_path / "outside")
    elif attack == "pipe":
        os.mkfifo(path)
    report = await export(LayoutReader(tmp_path / "layout"), tmp_path / "copy")
    (failure,) = report.failures
    assert any(each in failure.reason for each in reason.split("|"))
    assert not file_of(tmp_path / "copy", content).exists()
    assert Tag("v2") in await LayoutReader(tmp_path / "copy").tags(APP)


@pytest.mark.parametrize(
    ("name", "fields"),
    [("v1", {"digest": "sha256:../../../secret"}), ("v1", {"digest": "../..:00"}), ("a/../../b:v1", {}), ("a:..", {})],
)
def test_path_traversal_in_the_index_is_refused(tmp_path: Path, name: str, fields: dict[str, str]) -> None:
    write_layout_index(tmp_path, {name: entry(MemorySource().image("")) | fields})
    with pytest.raises(RemoteError, match=r"has an invalid index\.json"):
        LayoutReader(tmp_path)


def test_a_name_with_two_images_is_refused(tmp_path: Path) -> None:
    names = ("one.example/app:v1", "two.example/app:v1")
    write_layout_index(tmp_path, {name: entry(MemorySource().image("", name.encode())) for name in names})
    with pytest.raises(RemoteError, match="two different images with the name app:v1"):
        LayoutReader(tmp_path)


async def test_an_export_writes_only_to_its_own_layout(source: MemorySource, tmp_path: Path) -> None:
    with pytest.raises(RemoteError, match="neither empty nor an OCI layout"):
        await export(source, tmp_path)
    with writing_layout(tmp_path / "linked"), pytest.raises(RemoteError, match="another export"):
        await export(source, tmp_path / "linked")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "linked/blobs").symlink_to(tmp_path / "elsewhere")
    assert len((await export(source, tmp_path / "linked")).failures) == 2
    assert not [*(tmp_path / "elsewhere").iterdir()]


async def test_verification_finds_a_write_that_was_lost(
    source: MemorySource, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose(*_: object, **__: object) -> None:
        pass

    monkeypatch.setattr(LayoutWriter, "put_manifest", lose)
    report = await export(source, tmp_path / "copy")
    assert [each.phase for each in report.failures] == ["verifying"] * 4
    assert (report.verified_tags, report.verified_manifests) == (0, 0)


async def test_a_run_stops_when_the_source_stays_unavailable(tmp_path: Path) -> None:
    class Unavailable(MemorySource):
        async def manifest(self, *_: object, **__: object) -> RemoteManifest:
            raise RemoteError("returned 503", 503)

    source = Unavailable()
    for number in range(100):
        source.image(f"team/app:v{number}", b"%d" % number)
    report = await export(source, tmp_path)
    assert len(report.failures) - bulk.MAX_CONSECUTIVE_OUTAGES in (0, 1)
    assert report.not_attempted == 100 - len(report.failures)


async def test_entries_of_other_tools_are_read_beside_exported_ones(source: MemorySource, tmp_path: Path) -> None:
    layout = tmp_path / "layout"
    recorded = (layout / "meridian-contents.json").read_bytes()
    source.referrer(source.index("team/app:v3", source.image("", b"added")), b"added note")
    await export(source, layout)
    (layout / "meridian-contents.json").write_bytes(recorded)

    report = await export(LayoutReader(layout), tmp_path / "copy")
    assert (report.verified_tags, report.verified_manifests, report.failures) == (3, 7, [])
