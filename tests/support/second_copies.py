"""The check that a push to real members has its second copy when it is acknowledged."""

from chaos.harness import oci
from chaos.harness.images import PLAIN_LAYER, build_manifest, descriptor_of, digest_of
from tests.support.nodes import blob_file
from tests.support.oci_client import retry_on_503


def assert_two_copies(cluster, node, layers):
    """Push a manifest of uploaded layers to `node`. Two stores must have each of them as soon as it is accepted."""
    descriptors = [descriptor_of(layer, PLAIN_LAYER) for layer in layers]
    manifest = build_manifest(descriptors[0], descriptors)
    with node.client() as client:
        response = retry_on_503(lambda: oci.send(client, oci.put_manifest("team/app", digest_of(manifest), manifest)))
    copies = [[file for file in files_of(cluster, layer) if file.exists()] for layer in layers]

    assert (response.status_code, response.headers.get("warning")) == (201, None), response.text
    for layer, files in zip(layers, copies, strict=True):
        assert [file.read_bytes() == layer for file in files].count(True) >= 2


def files_of(cluster, layer):
    return [blob_file(node, digest_of(layer)) for node in cluster.nodes.values()]
