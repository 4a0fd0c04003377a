"""A tag stays pullable when a deletion in one region races with a push in another."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_blob, retry_on_503

ROUNDS = 24


def send(client: httpx.Client, method: str, reference: str, content: bytes = b"", media_type: str = IMAGE_INDEX) -> int:
    url, headers = f"/v2/team/app/manifests/{reference}", {"content-type": media_type}
    return retry_on_503(lambda: client.request(method, url, content=content, headers=headers)).status_code


@pytest.mark.slow
def test_tag_is_pullable_or_absent_after_race_with_deletion_of_child(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as cluster,
        ExitStack() as stack,
        ThreadPoolExecutor(2) as pool,
    ):
        clients = [stack.enter_context(node.client()) for node in cluster.nodes.values()]
        push_blob(clients[0], b"{}")
        for number in range(ROUNDS):
            tagger, deleter = clients[number % 3], clients[(number + 1) % 3]
            tag, child = f"v{number}", build_manifest(descriptor_of(b"{}"), [], annotations={"round": str(number)})
            assert send(tagger, "PUT", digest_of(child), child, IMAGE_MANIFEST) == 201
            index = build_index([descriptor_of(child, IMAGE_MANIFEST)])
            if number % 2:  # Every other round tags an index that contains the child only indirectly.
                assert send(tagger, "PUT", digest_of(index), index) == 201
                index = build_index([descriptor_of(index, IMAGE_INDEX)])
            requests = [partial(send, tagger, "PUT", tag, index), partial(send, deleter, "DELETE", digest_of(child))]
            outcome = {*pool.map(lambda request: request(), requests[:: 1 if number % 4 < 2 else -1])}
            # A deletion that is repeated after a 503 gets 404 if its first attempt was committed.
            assert outcome in ({201, 405}, {400, 202}, {400, 404})
            for client in clients:
                found = [send(client, "GET", reference) for reference in (tag, digest_of(child))]
                assert found == ([200, 200] if 201 in outcome else [404, 404])
