"""A cache obeys the blocks of an upstream that is a Meridian."""

from chaos.harness import access
from tests.support.distribution.origin import ALLOW_LOOPBACK, get_manifest, is_stored, new_image, pull
from tests.support.nodes import running_node
from tests.support.security.remote import apply_resource, push
from tests.support.waiting import eventually


def test_a_site_refuses_a_blocked_image_by_tag_and_by_digest_until_it_is_unblocked(node, client, tmp_path):
    images = {"by-tag": new_image(), "by-digest": new_image(), "good": new_image()}
    with running_node(tmp_path, settings=ALLOW_LOOPBACK) as site, site.client() as at_site:
        apply_resource(site, "Upstream", "hq", url=f"http://{node.address}", prefix="hq", tag_ttl="0s")
        for tag, image in images.items():
            push(client, "team/app", image, tag)
            pull(at_site, "hq/team/app", tag)
        eventually(lambda: all(is_stored(at_site, "hq/team/app", tag) for tag in images))

        for tag, reference in (("by-tag", "by-tag"), ("by-digest", images["by-digest"].digest)):
            access.call(node, "POST", "/image-blocks", reference=images[tag].digest, reason="Leaks a key")
            refusal = get_manifest(at_site, "hq/team/app", reference)
            assert (refusal.status_code, "Leaks a key" in refusal.text) == (403, True)
            assert not is_stored(at_site, "hq/team/app", images[tag].digest)  # An outage cannot bring it back.

        assert pull(at_site, "hq/team/app", images["good"].digest)
        access.call(node, "POST", "/image-unblocks", reference=images["by-tag"].digest)
        assert pull(at_site, "hq/team/app", "by-tag") == images["by-tag"].digest
