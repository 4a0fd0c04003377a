"""The memory for a layout is in proportion to its files, whose sizes have limits."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest

from consensus.model.names import RepositoryName
from node.features.external.client import layout
from node.features.external.client.bulk import BulkCopy
from node.features.external.client.copy import ImageCopier
from node.features.external.client.layout import CONTENTS_FILE, LayoutReader, writing_layout
from node.features.external.client.session import RemoteError
from tests.support.distribution.memory import MemorySource

APP = RepositoryName("team/app")
COUNT = 100_000  # Each file must be well above the 128 KiB that Python buffers.
EMPTY = ",".join(["{}"] * COUNT)
KEYS = [f'"{number}"' for number in range(COUNT)]
ENTRY = f'"mediaType":"a/b","digest":"sha256:{"0" * 64}"'
FILES = {
    "empty entries": ("index.json", f'{{"manifests":[{EMPTY}]}}'),
    "unknown field": ("index.json", f'{{"manifests":[{{{ENTRY},"x":[{EMPTY}]}}]}}'),
    "annotations": ("index.json", '{{"manifests":[{{{},"annotations":{{{}:""}}}}]}}'.format(ENTRY, ':"",'.join(KEYS))),
    "short digests": (CONTENTS_FILE, '{{"a":{{"blobs":[{}]}}}}'.format(",".join(KEYS))),
    "empty repositories": (CONTENTS_FILE, "{{{}:{{}}}}".format(":{},".join(KEYS))),
}


@pytest.mark.parametrize("case", FILES)
def test_tiny_values_are_not_decoded(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "MAX_ENTRIES", 100)
    name, text = FILES[case]
    (tmp_path / "index.json").write_text('{"manifests":[]}')
    (tmp_path / name).write_text(text)

    tracemalloc.start()
    try:
        with suppress(RemoteError):
            LayoutReader(tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(text)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("limit", "reason"),
    [
        ("MAX_ENTRIES", "2 entries in index.json"),
        ("MAX_INDEX_BYTES", "bytes in index.json"),
        ("MAX_CONTENTS_BYTES", f"bytes in {CONTENTS_FILE}"),
    ],
)
async def test_export_and_import_report_a_layout_beyond_the_limits(
    limit: str, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = MemorySource()
    source.image("team/app:v1", b"one")
    source.image("team/app:v2", b"two")

    async def export() -> None:
        with writing_layout(tmp_path) as target:
            monkeypatch.setattr(layout, limit, 1)
            await BulkCopy(ImageCopier(source, target), prefix="", tags=(), workers=1).run([APP], [APP])

    with pytest.raises(RemoteError, match=f"{reason}.*Export fewer"):
        await export()
    with pytest.raises(RemoteError, match=f"{reason}.*Export fewer"):
        LayoutReader(tmp_path)
