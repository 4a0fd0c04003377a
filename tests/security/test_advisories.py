"""Our matching of real OSV records, compared with the results of other scanners."""

import json
import os
import random
import shutil
import subprocess
import zipfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from node.features.security.inspection.advisories.match import match_packages
from node.features.security.inspection.model import MatchRequest
from tests.support.security.advisories import convert_file, index_files, osv_zip

pytestmark = pytest.mark.e2e

RECORDS = {
    "PyPI": {"PyPI": 1815, "withdrawn": 10},
    "Go": {"Go": 281},
    "AlmaLinux": {"AlmaLinux:9": 117},
    "npm": {"npm": 2},
}
SAMPLE_SIZE = 500
# These list an interval before the one that ends at its start. osv-scanner then misses the later interval.
UNSORTED_RECORDS = {"PYSEC-2022-42972", "PYSEC-2023-72"}


@pytest.fixture(scope="module")
def exports(test_data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with a copy of each export, and with the index of all of them."""
    directory = tmp_path_factory.mktemp("exports")
    files = [shutil.copyfile(test_data / "osv" / f"{name}.zip", directory / name) for name in RECORDS]
    assert index_files(directory / "index", *files) == []
    return directory


def read_records(path: Path) -> list[dict[str, Any]]:
    with zipfile.ZipFile(path) as archive:
        return [json.loads(archive.read(name)) for name in archive.namelist()]


@pytest.mark.parametrize("name", RECORDS)
def test_all_records_convert(exports: Path, name: str) -> None:
    summary, _ = convert_file(exports / name)
    assert (summary.records, summary.skipped) == (RECORDS[name], 0)


def test_expected_cves(exports: Path, test_data: Path) -> None:
    expected = json.loads((test_data / "osv/expected.json").read_text())
    purls = tuple(f"pkg:{'npm' if 'lodash' in each else 'pypi'}/{each.replace(' ', '@')}" for each in expected)
    results = match_packages(MatchRequest(str(exports / "index"), purls))
    assert [[advisory.id for advisory in each.advisories] for each in results] == [*expected.values()]
    assert sum(len(each.advisories) for each in results) == 37
    assert not any(each.not_covered for each in results)


def test_almalinux_advisories_end_at_their_fix(exports: Path) -> None:
    """osv-scanner cannot read these records, so each is compared with the versions around its own fix."""
    for record in read_records(exports / "AlmaLinux"):
        entry = record["affected"][0]
        epoch, _, fixed = entry["ranges"][0]["events"][1]["fixed"].rpartition(":")
        purl = f"pkg:rpm/almalinux/{entry['package']['name']}@{{}}?distro=almalinux-9.4&epoch={epoch or 0}"
        before, after = match_packages(
            MatchRequest(str(exports / "index"), (purl.format(f"{fixed}~1"), purl.format(fixed)))
        )
        cves = {each for each in record["related"] if each.startswith("CVE-")} or {record["id"]}
        assert cves <= {each.id for each in before.advisories if each.severity != "unknown"}
        assert not [each for each in after.advisories if each.fixed_in.endswith(fixed)]


def sample_packages(records: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Draw names and versions from the bounds of ranges, where mistakes are likely, and from listed versions."""
    pairs = set()
    for entry in (entry for record in records for entry in record["affected"]):
        events = [event for each in entry.get("ranges", ()) if each["type"] != "GIT" for event in each["events"]]
        versions = [version for event in events for version in event.values()] + entry.get("versions", [])[::20]
        pairs |= {(entry["package"]["name"], version) for version in versions if version != "0"}
    return random.Random(1).sample(sorted(pairs), min(SAMPLE_SIZE, len(pairs)))


def run_osv_scanner(program: Path, export: Path, purls: list[str]) -> dict[tuple[str, str], set[str]]:
    """Return the ids of the records for each name and version. `export` is CACHE/osv-scanner/ECOSYSTEM/all.zip."""
    components = [{"type": "library", "name": each, "purl": each} for each in purls]
    path = export.with_name("sample.cdx.json")
    path.write_text(json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": components}))
    command = [str(program), "scan", "source", "--offline", "--all-packages", "--format", "json", "-L", str(path)]
    environment = os.environ | {"OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY": str(export.parents[2])}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stderr
    found = {}
    for each in json.loads(result.stdout)["results"][0]["packages"]:
        key = each["package"]["name"].lower(), each["package"]["version"]
        found[key] = {record["id"] for record in each.get("vulnerabilities", ())}
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("ecosystem", "purl_type"), [("PyPI", "pypi"), ("Go", "golang")])
def test_findings_equal_those_of_osv_scanner(
    exports: Path, security_tools: Path, tmp_path: Path, ecosystem: str, purl_type: str
) -> None:
    """osv-scanner 2.2 ignores the ranges after a GIT range, so it misses versions that such a record does not list.

    Once the GIT ranges come last in its copy of the records, the findings are equal except for UNSORTED_RECORDS.
    """
    records = read_records(exports / ecosystem)
    ids, pairs = {record["id"] for record in records}, sample_packages(records)
    purls = [f"pkg:{purl_type}/{name}@{quote(version)}" for name, version in pairs]
    results = match_packages(MatchRequest(str(exports / "index"), tuple(purls)))
    ours = {
        (name.lower(), version): ids & {id for each in result.advisories for id in (each.id, *each.aliases)}
        for (name, version), result in zip(pairs, results, strict=True)
    }
    assert sum(map(len, ours.values())) > len(pairs)

    (export := tmp_path / "osv-scanner" / ecosystem / "all.zip").parent.mkdir(parents=True)
    theirs = run_osv_scanner(security_tools / "osv-scanner", shutil.copyfile(exports / ecosystem, export), purls)
    assert not [key for key, found in theirs.items() if found - ours[key]]

    for entry in (entry for record in records for entry in record["affected"]):
        entry.get("ranges", []).sort(key=lambda each: each["type"] == "GIT")
    theirs = run_osv_scanner(security_tools / "osv-scanner", osv_zip(export, *records), purls)
    assert not {key: other for key in ours if (other := ours[key] ^ theirs[key]) - UNSORTED_RECORDS}
