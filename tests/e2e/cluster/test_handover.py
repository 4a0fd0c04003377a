"""The pulls, consumers and audit records of a member that is removed."""

import pytest

from chaos.harness.access import call
from tests.support.distribution.origin import new_image, pull
from tests.support.management import document
from tests.support.nodes import running_cluster
from tests.support.security.remote import push
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_a_removal_hands_the_records_over_and_a_forced_one_names_the_gap(tmp_path):
    with running_cluster(tmp_path, "us-1", "eu-1", "ap-1", "sa-1", gateways=1, relayed=()) as cluster:
        us = cluster["us-1"]
        images = {tag: new_image() for tag in ("pulled", "unused")}
        with us.client() as client, cluster["ap-1"].client() as at_ap:
            for tag, image in images.items():
                push(client, "team/app", image, tag)
            pull(at_ap, "team/app", "pulled")
        us.apply(document("RetentionPolicy", "old", {"repositories": ["team/**"], "keep_pulled_within": "1h"}))

        def reports():
            consumers = call(us, "GET", "/consumers", digest=images["pulled"].digest)
            records = call(us, "GET", "/audit/records", types="manifest.pulled")
            regions = [[item["region"] for item in items] for items in (consumers["consumers"], records["items"])]
            return regions, consumers["lost_members"], list(records["lost"])

        eventually(lambda: reports() == ([["ap"], ["ap"]], [], []))
        call(us, "POST", "/cluster/members/ap-1/removal")
        eventually(lambda: call(us, "GET", "/cluster/members/ap-1/removal")["removed"])
        cluster["ap-1"].kill()
        eventually(lambda: reports() == ([["ap"], ["ap"]], [], []))
        tags = call(us, "GET", "/tag-details/team/app")["items"]
        assert [tag["name"] for tag in tags if tag["last_pull"]] == ["pulled"]

        cluster["sa-1"].kill()
        forced = eventually(lambda: us.api("/cluster/members/sa-1/removal", {"force": True}).json().get("warnings"))
        assert "Its recent pulls are unknown" in " ".join(forced)
        assert reports() == ([["ap"], ["ap"]], ["sa-1"], ["sa-1"])
