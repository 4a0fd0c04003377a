"""A member whose clock jumps is named by `doctor` and by an alert, and leaves DNS if it is far off."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.faketime import FakeClock
from tests.support.partial_failures import monitored_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

DAY = 86_400


def test_clock_of_the_leader_jumps(tmp_path: Path) -> None:
    clock = FakeClock(tmp_path / "offset")

    def use_fake_clock(cluster: ProcessCluster) -> None:
        cluster["eu"].prefix += clock.prefix

    with monitored_cluster(tmp_path, prepare=use_fake_clock) as regions:
        image = regions.push("us", "team/app")
        regions.pull("eu", image)
        asyncio.run(regions.cluster.move_leader("eu"))
        eventually(regions["eu"].api_socket.with_name("majority-time").exists)

        with regions.pulling("eu", image) as in_eu, regions.pulling("ap", image) as in_ap:
            clock.set_offset(120)
            assert regions.wait_for_finding("us", "eu", "clock", "s ahead of")["severity"] == "warning"
            regions.wait_for_alert("clock", "eu")
            assert regions.prometheus.query('meridian_clock_skew_seconds{instance="eu"} > 115')
            assert regions.healthz("eu") == 200
            with regions.login("eu", image.repository) as issuer, regions.connect("us") as other_region:
                assert other_region.get("/v2/team/app/tags/list", headers=issuer.headers).status_code == 200

            clock.set_offset(100 * DAY)  # By this clock, the certificates of all members have expired.
            regions.wait_for_healthz("eu", 503)
            for member in ("us", "eu"):
                finding = regions.wait_for_finding(member, "eu", "clock", "100 d ahead of")
                assert (finding["severity"], "NTP" in finding["fix"]) == ("error", True)
            eventually(lambda: asyncio.run(regions.cluster.leader()) != "eu")
            regions.pull("ap", regions.push("us", "team/during"))

        assert (in_eu.errors, in_ap.errors) == ([], [])
        assert min(in_eu.succeeded, in_ap.succeeded) > 0

        clock.set_offset(0)
        regions.wait_for_healthz("eu", 200)
        regions.wait_for_recovery("eu")
        regions.wait_for_alert("clock")
