"""A tag does not move to an image whose layer the node's own store has lost."""

from chaos.harness.images import digest_of
from tests.support.management import managed_node
from tests.support.security.images import image_of
from tests.support.security.node import ScanningNode


async def test_a_lost_layer_stops_a_push_and_a_promotion(tmp_path):
    image = image_of(b"lost layer")
    async with managed_node(tmp_path) as api:
        await ScanningNode(api).push("dev/app", image, "v1")
        (file,) = tmp_path.glob(f"blobs/sha256/*/*{digest_of(image.blobs[1])[-40:]}")
        file.unlink()

        headers = {"content-type": image.media_type}
        pushed = await api.node.client.put("/v2/dev/app/manifests/v2", content=image.manifest, headers=headers)
        assert (pushed.status_code, "MANIFEST_BLOB_UNKNOWN" in pushed.text) == (400, True)
        promoted = await api.client.post(
            "/promotions", json={"images": [{"source": "dev/app:v1", "target": "prod/app"}]}
        )
        assert (promoted.status_code, digest_of(image.blobs[1]) in promoted.text) == (409, True)
