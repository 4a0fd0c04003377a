"""The cache fetches a layer only when a client asks for it, and passes ranges on to real distribution."""

import json

import pytest

from chaos.harness.images import digest_of
from tests.support.content import MIB
from tests.support.distribution.origin import STORED_ONLY, get_manifest, is_stored, new_image, pull
from tests.support.security.images import image_of, index_of, tag_attachment
from tests.support.security.remote import apply_resource, push
from tests.support.security.signing import SigningKey
from tests.support.waiting import eventually


def downloaded(origin):
    return {path.rpartition("/")[2] for method, path, _ in origin.proxy.requests if "/blobs/" in path}


def poll(client, origin, reference):
    """Read the manifests and configs of a tag, as an updater does to learn the dates of images."""
    document = get_manifest(client, origin.cached, reference).raise_for_status().json()
    for entry in document.get("manifests", ()):
        poll(client, origin, entry["digest"])
    if "config" in document:
        client.get(f"/v2/{origin.cached}/blobs/{document['config']['digest']}").raise_for_status()


def pull_as_containerd(client, origin, tag):
    """Resolve a tag, pull its first platform by digests, and return the tag's digest."""
    resolved = client.head(f"/v2/{origin.cached}/manifests/{tag}").raise_for_status().headers["docker-content-digest"]
    digest = resolved
    while entries := get_manifest(client, origin.cached, digest).raise_for_status().json().get("manifests"):
        digest = entries[0]["digest"]
    pull(client, origin.cached, digest)
    eventually(lambda: is_stored(client, origin.cached, digest))
    return resolved


def nested(depth):
    return index_of(nested(depth - 1)) if depth else new_image()


def image_with(*layers):
    return image_of(*layers, config=json.dumps({"layers": list(map(digest_of, layers))}).encode())


def test_reading_a_hundred_tags_downloads_no_layer_and_a_pull_only_its_own(node, client, origin):
    origin.apply(node)
    images = [image_with(origin.name.encode(), f"{origin.name} {number}".encode()) for number in range(100)]
    for number, image in enumerate(images):
        origin.publish(f"v{number}", index_of(image) if number % 10 == 0 else image)
    signed = index_of(images[0])
    origin.publish("", tag_attachment(signed, SigningKey().tag_signature(signed.digest)))

    for number in range(100):
        poll(client, origin, f"v{number}")
    configs = {digest_of(image.blobs[0]) for image in images}
    assert downloaded(origin) == configs

    manifest_requests = origin.proxy.count("GET", "/manifests/")
    pull(client, origin.cached, "v7")
    eventually(lambda: is_stored(client, origin.cached, "v7"))
    assert downloaded(origin) - configs == set(map(digest_of, images[7].blobs[1:]))
    assert origin.proxy.count("GET", "/manifests/") == manifest_requests
    assert not is_stored(client, origin.cached, "v8")


def test_one_layer_brings_the_whole_image_under_all_of_its_tags(node, client, origin):
    origin.apply(node, tag_ttl="0s")
    image = new_image(100, 200, 300)
    for tag in ("v1", "latest"):
        origin.publish(tag, image)
        poll(client, origin, tag)

    client.get(f"/v2/{origin.cached}/blobs/{digest_of(image.blobs[-1])}")  # The client has the other layers.
    eventually(lambda: is_stored(client, origin.cached, "v1") and is_stored(client, origin.cached, "latest"))
    origin.proxy.fault = "down"
    assert pull(client, origin.cached, "latest") == image.digest


def test_image_is_stored_although_other_images_have_each_of_its_layers(node, client, origin):
    origin.apply(node)
    first, second, third, fourth = (f"{origin.name} {number}".encode() for number in range(4))
    layers = {"pulled": (first, second), "base": (first, third), "top": (fourth, second)}
    for tag in layers:
        origin.publish(tag, image_with(*layers[tag]))
        poll(client, origin, tag)

    pull(client, origin.cached, "pulled")
    eventually(lambda: is_stored(client, origin.cached, "pulled"))
    assert downloaded(origin).isdisjoint({digest_of(third), digest_of(fourth)})


def test_moved_tag_that_was_only_read_falls_back_to_its_stored_image(node, client, origin):
    origin.apply(node, tag_ttl="0s")
    old = origin.cache(client, "v1")
    new = origin.publish("v1")
    eventually(lambda: get_manifest(client, origin.cached, "v1").content == new.manifest)
    assert digest_of(new.blobs[1]) not in downloaded(origin)

    origin.proxy.fault = "down"
    assert pull(client, origin.cached, "v1") == old.digest
    origin.proxy.fault = ""
    eventually(lambda: pull(client, origin.cached, "v1") == new.digest)
    eventually(lambda: get_manifest(client, origin.cached, "v1", **STORED_ONLY).content == new.manifest)


def test_tag_that_was_only_read_still_resolves_during_an_outage(node, client, origin):
    """A node that has the layers asks for nothing else when it restarts a container."""
    origin.apply(node, tag_ttl="0s")
    image = origin.publish("v1")
    poll(client, origin, "v1")
    origin.proxy.fault = "down"
    assert get_manifest(client, origin.cached, "v1").content == image.manifest
    origin.proxy.fault = "401"
    assert get_manifest(client, origin.cached, "v1").status_code == 403


def test_check_before_a_push_stores_what_it_finds(node, client, origin):
    """crane skips the push of an image that exists."""
    origin.apply(node)
    origin.publish("v1")
    client.head(f"/v2/{origin.cached}/manifests/v1", headers={"user-agent": "go-containerregistry"}).raise_for_status()
    eventually(lambda: is_stored(client, origin.cached, "v1"))


@pytest.mark.parametrize("ending", ["", "corrupt"])
def test_ranges_of_a_layer_arrive_while_its_download_is_stalled(node, client, origin, ending):
    origin.apply(node, timeout="1m")
    layer = origin.publish("v1", new_image(8 * MIB)).blobs[1]
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(layer)
    path = f"/v2/{origin.cached}/blobs/{digest_of(layer)}"
    poll(client, origin, "v1")

    ranges = {"-51": layer[-51:], f"{5 * MIB + 1}-": layer[5 * MIB + 1 :], "0-9": layer[:10]}
    ranges[f"{3 * MIB}-{5 * MIB - 1}"] = layer[3 * MIB : 5 * MIB]  # The download has stalled in this one.
    for positions, expected in ranges.items():
        response = client.get(path, headers={"range": f"bytes={positions}"})
        assert (response.status_code, response.content) == (206, expected)
        assert response.headers["cache-control"] == "no-store"
    parts = client.get(path, headers={"range": f"bytes={5 * MIB}-{5 * MIB + 99},-100"}).content
    assert (layer[5 * MIB : 5 * MIB + 100] in parts, layer[-100:] in parts) == (True, True)
    assert client.head(path, headers=STORED_ONLY).status_code == 404

    origin.proxy.fault = ending
    origin.proxy.resume.set()
    if ending:
        eventually(lambda: any(digest_of(layer) in event["reason"] for event in node.events("upstream_fetch_failed")))
        assert client.head(path, headers=STORED_ONLY).status_code == 404
    else:
        eventually(lambda: is_stored(client, origin.cached, "v1"))
        assert [status for _, name, status in origin.proxy.requests if name.endswith(digest_of(layer))].count(200) == 1


@pytest.mark.parametrize(("old_depth", "new_depth"), [(0, 1), (1, 1), (2, 2), (1, 0)])
def test_tag_moves_to_an_index_only_when_a_platform_is_pulled(node, client, origin, old_depth, new_depth):
    origin.apply(node, tag_ttl="0s")
    old = origin.publish("v1", nested(old_depth))
    pull_as_containerd(client, origin, "v1")
    new = origin.publish("v1", nested(new_depth))
    eventually(lambda: get_manifest(client, origin.cached, "v1").content == new.manifest)
    poll(client, origin, "v1")
    assert get_manifest(client, origin.cached, "v1", **STORED_ONLY).content == old.manifest

    eventually(lambda: pull_as_containerd(client, origin, "v1") == new.digest)
    origin.proxy.fault = "down"
    eventually(lambda: pull_as_containerd(client, origin, "v1") == new.digest)


def test_top_layer_belongs_to_the_image_that_was_read_last_even_after_an_edit(node, client, origin):
    origin.apply(node)
    alpine, debian, top = (f"{origin.name} {number}".encode() for number in range(3))
    for tag, layers in {"base": [debian], "alpine": [alpine, top], "debian": [debian, top]}.items():
        origin.publish(tag, image_with(*layers))
        poll(client, origin, tag)

    origin.apply(node, tag_ttl="10m")
    client.get(f"/v2/{origin.cached}/blobs/{digest_of(top)}")  # The client has the base.
    eventually(lambda: is_stored(client, origin.cached, "debian") and is_stored(client, origin.cached, "base"))
    assert digest_of(alpine) not in downloaded(origin)


def test_block_in_all_repositories_keeps_the_cache_lazy_and_stops_its_image(node, client, origin):
    origin.apply(node)
    bad, good = new_image(), new_image()
    for tag, image in (("bad", bad), ("index", index_of(bad)), ("good", good)):
        origin.publish(tag, image)
    push(client, "team/blocked", bad, "v1")
    node.api("/image-blocks", {"reference": bad.digest, "reason": "Leaks a key"}).raise_for_status()
    try:
        poll(client, origin, "good")
        assert downloaded(origin) == {digest_of(good.blobs[0])}
        for tag in ("index", "bad"):
            refused = get_manifest(client, origin.cached, tag)
            assert (refused.status_code, "Leaks a key" in refused.text) == (403, True)
    finally:
        node.api("/image-unblocks", {"reference": bad.digest}).raise_for_status()


def test_stalled_layer_does_not_hold_up_other_images_under_a_quota(node, client, origin):
    origin.apply(node, timeout="1m")
    apply_resource(node, "Quota", origin.name, max_bytes=10**10)
    base = new_image(MIB).blobs[1]
    for tag in ("a", "b"):
        origin.publish(tag, image_with(base, tag.encode()))
        poll(client, origin, tag)
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(base)
    client.get(f"/v2/{origin.cached}/blobs/{digest_of(base)}", headers={"range": "bytes=0-9"}).raise_for_status()

    other = origin.publish("other")
    assert pull(client, origin.cached, "other") == other.digest
    assert client.head(f"/v2/{origin.cached}/blobs/{digest_of(base)}", headers=STORED_ONLY).status_code == 404


@pytest.mark.parametrize("depth", [0, 2])
def test_promotion_copies_all_of_the_image_that_a_pull_would_get(node, client, origin, depth):
    origin.apply(node, tag_ttl="0s")
    origin.cache(client, "v1")
    new = origin.publish("v1", nested(depth))
    eventually(lambda: get_manifest(client, origin.cached, "v1").content == new.manifest)
    pair = {"source": f"{origin.cached}:v1", "target": f"prod/{origin.name}:v1"}
    node.api("/promotions", {"images": [pair]}).raise_for_status()
    assert get_manifest(client, f"prod/{origin.name}", "v1").content == new.manifest
