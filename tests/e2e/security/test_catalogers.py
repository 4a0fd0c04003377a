"""A member that lacks the cluster's syft."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from tests.clients.workspace import find_program
from tests.support.cli import meridian
from tests.support.nodes import running_cluster, set_policy
from tests.support.oci_client import retry_on_503
from tests.support.security.images import python_image
from tests.support.security.remote import final_report, push, scanned_layers
from tests.support.waiting import eventually


@pytest.mark.slow
def test_member_without_syft_leaves_its_scans_to_the_others(tmp_path: Path) -> None:
    syft = find_program("syft")

    def install_syft(cluster: ProcessCluster) -> None:
        for name, node in cluster.nodes.items():
            directory = tmp_path / "programs" / name
            directory.mkdir(parents=True)
            (directory / "syft").symlink_to(syft)
            node.environment["PATH"] = f"{directory}:{os.defpath}"

    with running_cluster(tmp_path, "eu-1", "us-1", gateways=1, prepare=install_syft) as cluster:
        odd = cluster.nodes["us-1"]
        odd.change_settings(scan={"repositories": ["**"]})
        set_policy(odd, residency=[{"repositories": ["local/**"], "denied_regions": ["eu"]}])
        with odd.client() as client:
            push(client, "team/app", python_image(flask="1"), "v1")
            (cataloger,) = final_report(odd, "team/app", "v1")["catalogers"]
            assert "with syft" in cataloger
            layers_before = scanned_layers(odd)

            (tmp_path / "programs/us-1/syft").unlink()
            push(client, "team/app", python_image(flask="2"), "v2")
            assert final_report(odd, "team/app", "v2")["catalogers"] == [cataloger]
            assert f"scans use {cataloger} and do not run on us-1" in meridian("doctor", cwd=odd.directory).stdout

            push(client, "local/app", python_image(flask="3"), "v1")
            eventually(
                lambda: cataloger in retry_on_503(lambda: odd.api("/scans/local/app?reference=v1")).json()["reason"]
            )
            assert scanned_layers(odd) == layers_before

            (tmp_path / "programs/us-1/syft").symlink_to(syft)
            assert final_report(odd, "local/app", "v1")["catalogers"] == [cataloger]
        assert not any(node.errors_logged() for node in cluster.nodes.values()), cluster.log_tails()
