"""An export and an import must not give one repository the content of another, although a layout shares all files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, build_index, descriptor_of, digest_of, write_layout_index
from tests.support.access import secured_node
from tests.support.security.images import Pushable, python_image
from tests.support.security.node import ScanningNode
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

PRIVATE = python_image(secret="1.0")


def note(*digests: str, blobs: tuple[bytes, ...] = ()) -> Pushable:
    content = json.dumps({"mentions": [{"digest": digest} for digest in digests]})
    return Pushable(content.encode(), "application/x-note", blobs)


ATTACKS = {
    "manifest": note(PRIVATE.digest),
    "blobs": note(*map(digest_of, PRIVATE.blobs)),
    "manifest-as-blob": note(digest_of(PRIVATE.manifest + b" "), blobs=(PRIVATE.manifest + b" ",)),
    "sparse-manifest": Pushable(build_index([PRIVATE.descriptor]), IMAGE_INDEX, ()),
    "sparse-blobs": Pushable(
        build_index([descriptor_of(blob, "application/x-note") for blob in PRIVATE.blobs]), IMAGE_INDEX, ()
    ),
}


async def test_mentioning_a_digest_does_not_import_its_content(terminal: Terminal, tmp_path: Path) -> None:
    async with secured_node(tmp_path / "source", registry={"sparse_indexes": True}) as source, source.serving() as url:
        node = ScanningNode(source.admin)
        await node.push("victim/app", PRIVATE, "v1")
        await node.push("victim/app", ATTACKS["manifest"], "note")
        shell = Terminal(source, url)
        await shell.log_in(await source.robot("exporter", "admin"))
        await shell.run("image export layout")

        for name, attack in ATTACKS.items():
            await node.push(f"hostile/{name}", attack, "v1")
        report = await shell.json("image export layout", code=1)
    failed = [failure["name"] for failure in report["failures"]]
    assert failed == ["hostile/sparse-blobs:v1", "hostile/sparse-manifest:v1"]

    await terminal.log_in(await terminal.node.robot("importer", "admin"))
    assert (await terminal.json("image import oci:layout"))["verified_tags"] == 5

    client = terminal.node.admin.node.client
    blob = digest_of(PRIVATE.blobs[-1])
    names = ["victim/app", *(f"hostile/{name}" for name in ATTACKS)]
    assert [name for name in names if (await client.head(f"/v2/{name}/blobs/{blob}")).is_success] == ["victim/app"]


def index_around(content: bytes, media_type: str) -> Pushable:
    return Pushable(build_index([descriptor_of(content, media_type)]), IMAGE_INDEX, (content,))


@pytest.mark.e2e
@pytest.mark.parametrize("has_record", [False, True])
async def test_unrecorded_entries_get_no_content_of_other_repositories(
    terminal: Terminal, tmp_path: Path, has_record: bool
) -> None:
    untyped = json.loads(PRIVATE.manifest)
    del untyped["mediaType"]
    attacks = ATTACKS | {
        "blob-as-child": index_around(PRIVATE.manifest + b"\t", "application/x-note"),
        "opaque-child": index_around(json.dumps(untyped).encode(), PRIVATE.media_type),
    }
    hostile = {f"hostile/{name}": attack for name, attack in attacks.items()}
    honest = {
        "victim/app": PRIVATE,
        "honest/copy": PRIVATE,
        "honest/same-layers": index_around(PRIVATE.manifest + b"\n", PRIVATE.media_type),
        "honest/note": note(digest_of(b"own"), blobs=(b"own",)),
    }

    layout = tmp_path / "older"
    (layout / "blobs/sha256").mkdir(parents=True)
    images = honest | hostile
    for image in images.values():
        for content in (image.manifest, *image.blobs):
            (layout / "blobs" / digest_of(content).replace(":", "/")).write_bytes(content)
    write_layout_index(layout, {f"{name}:v1": image.descriptor for name, image in images.items()})
    if has_record:
        blobs = [PRIVATE.digest, *map(digest_of, PRIVATE.blobs)]
        record = {"victim/app": {"manifests": {PRIVATE.digest: PRIVATE.media_type}, "blobs": blobs}}
        (layout / "meridian-contents.json").write_text(json.dumps(record))

    await terminal.log_in(await terminal.node.robot("importer", "admin"))
    report = await terminal.json(f"image import oci:{layout}", code=1)
    assert {failure["name"] for failure in report["failures"]} == hostile.keys()
    assert report["verified_tags"] == len(honest)

    await terminal.run(f"image import oci:{layout} --repository hostile/blobs --tag v1", code=1)
    await terminal.run(f"image import oci:{layout} --repository hostile/blobs --trust-lists")
