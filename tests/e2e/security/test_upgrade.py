"""An upgraded member refuses what release 0.10 admitted by mistake, and serves signed images and their attachments."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.access import call
from chaos.harness.cluster import loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.support.nodes import TEST_SETTINGS, wait_until_ready
from tests.support.security.disguises import STATEMENT, config_of, labeled, replayed_attestation
from tests.support.security.images import index_of, python_image, tag_attachment
from tests.support.security.remote import enforce, final_refusal, push, refusal
from tests.support.security.signing import SigningKey
from tests.support.upgrade.old_build import extract_release
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]


def test_verdicts_are_right_throughout_a_rolling_upgrade(tmp_path: Path) -> None:
    key = SigningKey()
    signed = index_of(python_image(flask="3.0"), labeled(config_of(STATEMENT), [STATEMENT]))
    signature = tag_attachment(signed, key.tag_signature(signed.digest))
    mentioned = python_image(flask="1.0")
    relabeled = labeled(mentioned.blobs[0], [mentioned.blobs[1]])
    old_build = extract_release("0.10.0", tmp_path / "old")
    settings = {**TEST_SETTINGS, "node.gateways": 1}
    with loopback_cluster(tmp_path, ("eu", "us", "ap"), settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        nodes = list(cluster.nodes.values())
        for node in nodes:
            node.use_source_root(old_build)
            node.start()
        wait_until_ready(*nodes)
        eventually(lambda: call(nodes[-1], "GET", "/cluster/version")["cluster_version"] == 10)

        enforce(nodes[-1], "prod", require_signature={"public_keys": [key.public_pem]})
        with nodes[-1].client() as client:
            for manifest in (signed, signature, relabeled, *replayed_attestation(key, mentioned)):
                push(client, "prod/app", manifest)
            for manifest in (signed, mentioned, relabeled):
                assert not final_refusal(client, "prod/app", manifest.digest)

        for node in nodes:
            assert node.stop() == 0
            node.use_source_root(None)
            node.start()
            wait_until_ready(node)
            with node.client() as client:
                assert not refusal(client, "prod/app", signed.digest)
                assert not final_refusal(client, "prod/app", signature.tag)
                assert "it is not signed" in final_refusal(client, "prod/app", mentioned.digest)
                assert "not exempt" in final_refusal(client, "prod/app", relabeled.digest)
            with nodes[-1].client() as client:  # The old release reads the new results.
                assert not refusal(client, "prod/app", signed.digest)
