"""Real members with default settings: the loss of a store just after a push, and a removal that finds a bad copy."""

from __future__ import annotations

import os

import pytest

from chaos.harness import oci
from chaos.harness.images import digest_of
from tests.support.cli import meridian
from tests.support.nodes import blob_file, blobs_at, running_cluster, use_default_copies, wait_until_ready
from tests.support.oci_client import push_blob, push_layers, send_with_retries, stream_blob
from tests.support.second_copies import assert_two_copies
from tests.support.waiting import eventually

MEMBERS = ("eu-1", "eu-2", "eu-3")


@pytest.fixture
def cluster(tmp_path):
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=(), prepare=use_default_copies) as cluster:
        yield cluster


def push(node, tag, layer):
    with node.client() as client:
        push_layers(client, tag, layer)


def wait_for_records(node):
    eventually(lambda: node.api("/cluster/blobs").json()["single_copy_blobs"] == 0)


def other_member_with(cluster, digest):
    (node,) = (cluster[name] for name in MEMBERS[1:] if digest in blobs_at(cluster[name]))
    return node


def test_image_survives_the_loss_of_its_member_just_after_the_push(cluster):
    layer = os.urandom(3_000_000)
    push(cluster["eu-1"], "v1", layer)
    cluster["eu-1"].wipe()
    for name in MEMBERS[1:]:
        assert b"".join(stream_blob(cluster[name], digest_of(layer))) == layer


def test_push_has_two_copies_however_its_layers_and_manifest_arrive(tmp_path):
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=2, relayed=(), prepare=use_default_copies) as cluster:
        eu, us = cluster["eu"], cluster["us"]

        def upload(node, repository="team/app"):
            """Upload a layer that is sent and one that is followed. Each connection may reach either gateway."""
            layers = [os.urandom(1000), os.urandom(5_000_000)]
            for layer in layers:
                with node.client() as client:
                    push_blob(client, layer, repository)
            return layers

        for _ in range(4):
            assert_two_copies(cluster, eu, upload(eu))
        assert_two_copies(cluster, us, upload(eu))
        assert_two_copies(cluster, eu, upload(eu) + upload(us))

        mounted = upload(eu, "team/base")
        with us.client() as client:
            for layer in mounted:
                send_with_retries(client, oci.mount_blob("team/app", digest_of(layer), "team/base"))
        assert_two_copies(cluster, us, mounted)

        interrupted = upload(eu)
        eu.kill()
        eu.start()
        wait_until_ready(eu)
        assert_two_copies(cluster, eu, interrupted)


def test_removal_repairs_a_corrupt_and_a_missing_copy_from_the_leaving_member(cluster):
    corrupt, missing = b"rots in the other store", b"vanishes from the other store"
    for tag, layer in (("v1", corrupt), ("v2", missing)):
        push(cluster["eu-1"], tag, layer)
    wait_for_records(cluster["eu-1"])
    files = {
        layer: blob_file(other_member_with(cluster, digest_of(layer)), digest_of(layer)) for layer in (corrupt, missing)
    }
    files[corrupt].write_bytes(corrupt.upper())
    files[missing].unlink()
    assert cluster["eu-2"].api("/cluster/members/eu-1/removal").json()["unverified_blobs"] == 2

    result = meridian("node", "remove", "eu-1", cwd=cluster["eu-2"].directory)
    assert (result.returncode, result.stdout) == (0, "eu-1 has been removed\n"), result
    assert {layer: file.read_bytes() for layer, file in files.items()} == {corrupt: corrupt, missing: missing}


@pytest.mark.slow
def test_member_that_is_down_is_not_removed_while_the_other_copy_is_corrupt(cluster):
    layer = b"is intact only in the member that is down"
    push(cluster["eu-1"], "v1", layer)
    wait_for_records(cluster["eu-1"])
    file = blob_file(other_member_with(cluster, digest_of(layer)), digest_of(layer))
    file.write_bytes(layer.upper())
    cluster["eu-1"].stop()

    removal = "/cluster/members/eu-1/removal"
    eventually(lambda: cluster["eu-2"].api(removal, {}).is_success)
    eventually(lambda: "no other member has an intact copy" in cluster["eu-2"].api(removal).json()["blocked"])

    cluster["eu-1"].start()
    eventually(lambda: cluster["eu-2"].api(removal).json().get("removed"))
    assert file.read_bytes() == layer
