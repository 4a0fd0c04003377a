"""The precedence among feeds, and the handling of malformed parts."""

import gzip
import json
from pathlib import Path

import pytest

from node.features.security.inspection import model
from node.features.security.inspection.advisories import parts
from node.features.security.inspection.advisories.index import build_index
from node.features.security.inspection.advisories.match import match_packages
from node.features.security.inspection.model import Advisory, ConvertRequest, IndexRequest, MatchRequest
from node.features.security.inspection.sandbox import InspectionFailed, ProcessLimits
from tests.support.security.advisories import index_files, osv_record, osv_zip

LATER = "2024-01-01T00:00:00.5Z"  # As text, this sorts before the builder's time.


def advisories(index: Path) -> tuple[Advisory, ...]:
    return match_packages(MatchRequest(str(index), ("pkg:pypi/demo@1",)))[0].advisories


def test_latest_record_wins_and_then_the_later_feed(tmp_path: Path) -> None:
    files = [
        osv_zip(tmp_path / "a", osv_record("A", "PyPI", "demo", fixed="2", modified=LATER)),
        osv_zip(tmp_path / "b", osv_record("A", "PyPI", "demo", fixed="3", modified=LATER)),
        osv_zip(tmp_path / "c", osv_record("A", "PyPI", "demo", fixed="4")),
    ]
    assert index_files(tmp_path / "index", *files) == ["a", "c"]
    assert [each.fixed_in for each in advisories(tmp_path / "index")] == ["3"]


@pytest.mark.parametrize("change", [{"withdrawn": LATER}, {"affected": []}])
def test_update_removes_a_record(tmp_path: Path, change: dict[str, object]) -> None:
    record = osv_record("A", "PyPI", "demo")
    new = osv_zip(tmp_path / "new", record | change | {"modified": LATER}, osv_record("B", "PyPI", "other"))
    assert index_files(tmp_path / "index", new, osv_zip(tmp_path / "old", record)) == ["old"]
    assert advisories(tmp_path / "index") == ()


def test_later_epss_and_kev_win_for_each_cve(tmp_path: Path) -> None:
    kev = json.dumps({"vulnerabilities": [{"cveID": "CVE-2024-0002"}]})
    texts = {"a": "CVE-2024-0001,0.1,0\nCVE-2024-0002,0.2,0", "b": "CVE-2024-0001,0.3,0", "c": kev}
    texts |= {"d": "CVE-2024-0001,0,0", "e": kev}
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    records = osv_zip(tmp_path / "osv", *(osv_record(f"CVE-2024-000{n}", "PyPI", "demo") for n in (1, 2, 3)))
    assert index_files(tmp_path / "index", *(tmp_path / name for name in texts), records) == ["b", "c"]
    found = [(each.epss, each.known_exploited) for each in advisories(tmp_path / "index")]
    assert found == [(0, False), (0.2, True), (None, False)]


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"text",
        gzip.compress(b'["exploit","CVE-2024-0001",null]')[:-4],
        *map(gzip.compress, [b'["other"]', b'["exploit","CVE-2024-0001",7]', b'["osv","a\\n",0]', b" " * 2000]),
    ],
    ids=range(7),
)
def test_malformed_part_leaves_the_old_index(tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_UNPACKED_PART_BYTES", 1000)
    index_files(index := tmp_path / "index", osv_zip(tmp_path / "a", osv_record("A", "PyPI", "demo")))
    (tmp_path / "part").write_bytes(content)
    before = {*tmp_path.iterdir()}
    with pytest.raises(InspectionFailed, match="feed nightly has a malformed part"):
        build_index(IndexRequest(str(index), {"nightly": (str(tmp_path / "part"),)}))
    assert {*tmp_path.iterdir()} == before
    assert len(advisories(index)) == 1


@pytest.mark.e2e
async def test_calls_run_in_a_limited_process(tmp_path: Path) -> None:
    path, index = osv_zip(tmp_path / "all.zip", osv_record("A", "PyPI", "demo")), str(tmp_path / "in?dex #1")
    scratch, limits = tmp_path / "scratch", ProcessLimits()
    await model.CONVERT_FEED.run(ConvertRequest(str(path), str(tmp_path)), scratch, limits)
    assert await model.BUILD_INDEX.run(IndexRequest(index, {"a": (str(tmp_path / "0"),)}), scratch, limits) == []
    [result] = await model.MATCH_PACKAGES.run(MatchRequest(index, ("pkg:pypi/demo@1",)), scratch, limits)
    assert result.advisories == (Advisory("A", summary="A flaw in demo"),)
