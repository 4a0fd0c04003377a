"""Scans in three regions: killed members and residency."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
from functools import partial

import pytest

from chaos.harness import procfs
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.nodes import blobs_at, set_policy
from tests.support.oci_client import push_blob, retry_on_503
from tests.support.regions import AP, EU, MEMBERS, US, IsolatedRegions
from tests.support.security.advisories import osv_record
from tests.support.security.catalog import real_syft
from tests.support.security.images import image_of, python_image
from tests.support.security.layers import layer, python_package
from tests.support.security.remote import (
    apply_resource,
    enforce,
    final_refusal,
    final_report,
    finished_scans,
    import_advisories,
    push,
    scratch_files,
)
from tests.support.waiting import eventually


@pytest.fixture(scope="module", autouse=True)
def advisories(regions: IsolatedRegions) -> None:
    """Import advisories and copy them to every region, because test clusters keep only one copy by default."""
    real_syft()
    everywhere = ["eu", "us", "ap"]
    apply_resource(regions.nodes[EU], "ReplicationRule", "feeds", repositories=["meridian/**"], regions=everywhere)
    regions.nodes[EU].change_settings(scan={"repositories": ["pushed/**"]})
    import_advisories(regions.nodes[EU], osv_record("CVE-2024-1", "PyPI", "flask", severity="critical"))
    eventually(lambda: all(blobs_at(each) == blobs_at(regions.nodes[EU]) for each in regions.nodes))


def layer_readers(node: NodeProcess) -> list[int]:
    return [pid for pid in node.pids() if b"catalog_image" in procfs.command_line(pid)]


def is_given_jobs(node: NodeProcess) -> bool:
    """Return whether a member scans an image that only it stores. The leader notices a restart with a delay."""
    scanned_before = finished_scans(node)
    tag = secrets.token_hex(8)
    with node.client() as client:
        push(client, "pushed/probe", python_image(probe=tag), tag)
    final_report(node, "pushed/probe", tag)
    return finished_scans(node) > scanned_before


@pytest.mark.parametrize(
    ("version", "is_leader", "has_copy"),
    [
        pytest.param("1", False, True, marks=pytest.mark.slow),
        ("2", True, True),
        pytest.param("3", False, False, marks=pytest.mark.slow),
    ],
)
def test_killed_member_loses_no_scan(regions: IsolatedRegions, version: str, is_leader: bool, has_copy: bool) -> None:
    victim = (regions.leader() + (not is_leader)) % 3
    node, other, content = regions.nodes[victim], (victim + 1) % 3, layer(python_package("flask", version))
    image = image_of(content, config=json.dumps({"os": "linux", "variant": version}).encode())
    eventually(lambda: is_given_jobs(node))  # The previous case may have just restarted it.
    if has_copy:  # The victim gets the job because it also has the configuration.
        push_blob(regions.clients[other], content, "pushed/killed")
    push(regions.clients[victim], "pushed/killed", image, version)
    eventually(lambda: layer_readers(node) and scratch_files(node))
    node.kill()
    try:
        assert scratch_files(node), "the scan had already ended"
        if has_copy:
            assert final_report(regions.nodes[other], "pushed/killed", version)["status"] == "completed"
        else:
            eventually(lambda: any(each.events("scan_job_postponed") for each in regions.nodes if each is not node))
    finally:
        regions.start(victim)
    report = final_report(node, "pushed/killed", version)
    assert [(each["id"], each["version"]) for each in report["findings"]] == [("CVE-2024-1", version)]
    eventually(lambda: not scratch_files(node))


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.slow
def test_killed_reader_does_not_fail_the_scan(regions: IsolatedRegions, signum: signal.Signals) -> None:
    """When a machine shuts down, the process that reads a layer can be the first to end."""
    node, version = regions.nodes[AP], f"1.{signum}"
    push(regions.clients[AP], "pushed/signaled", image_of(layer(python_package("flask", version))), version)
    os.kill(eventually(partial(layer_readers, node))[0], signum)
    report = final_report(node, "pushed/signaled", version)
    assert (report["status"], len(report["findings"])) == ("completed", 1), report


def test_denied_region_stores_nothing_and_gives_the_same_verdict(regions: IsolatedRegions) -> None:
    denied, image = regions.nodes[US], python_image(flask="5", payroll="1")
    set_policy(denied, residency=[{"repositories": ["hr/**"], "denied_regions": ["us"]}])
    asyncio.run(regions.cluster.move_leader(MEMBERS[US]))
    stored, scanned = blobs_at(denied), finished_scans(denied)
    push(regions.clients[EU], "hr/app", image, "v1")
    for rescan in (False, True):
        retry_on_503(partial(denied.api, "/scans/hr/app", {"reference": "v1", "rescan": rescan})).raise_for_status()
        report = final_report(denied, "hr/app", "v1")
        assert [each["id"] for each in report["findings"]] == ["CVE-2024-1"]
    enforce(denied, "hr", vulnerabilities={})
    (message,) = {final_refusal(regions.clients[region], "hr/app", "v1") for region in (EU, AP)}
    assert "CVE-2024-1 in flask 5" in message
    assert "ResidencyRule" in final_refusal(regions.clients[US], "hr/app", "v1")
    verdicts = [node.api("/admissions/hr/app?reference=v1").raise_for_status() for node in regions.nodes]
    assert verdicts[US].json() == verdicts[EU].json() == verdicts[AP].json()
    assert "CVE-2024-1 in flask 5" in verdicts[US].text

    sbom = regions.clients[AP].get(f"/v2/hr/app/manifests/{report['sboms'][0]}").json()["layers"][0]["digest"]
    assert b"payroll" in regions.clients[AP].get(f"/v2/hr/app/blobs/{sbom}").content
    assert regions.clients[US].get(f"/v2/hr/app/blobs/{sbom}").status_code == 403
    assert {sbom, *map(digest_of, image.blobs[1:])}.isdisjoint(blobs_at(denied))
    assert (blobs_at(denied), finished_scans(denied)) == (stored, scanned)
