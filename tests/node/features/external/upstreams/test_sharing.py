"""An upstream gets no stored layer by claiming to have it."""

from __future__ import annotations

from pathlib import Path

from chaos.harness.images import digest_of
from tests.support.distribution.imitation import imitation
from tests.support.distribution.profiles import Profile
from tests.support.distribution.servers import PASSWORD, USERNAME
from tests.support.management import document, managed_node
from tests.support.security.images import image_of
from tests.support.waiting import until


async def test_layer_from_another_upstream_is_not_shared(data_dir: Path) -> None:
    image = image_of(b"private")
    layer = digest_of(b"private")
    with imitation(Profile()) as honest, imitation(Profile()) as hostile:
        honest.add("app", image, "v1")
        hostile.add("app", image, "v1")
        hostile.repositories["app"].blobs[layer] = b"guessed"  # HEAD and GET return 200.

        async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as node:
            client = node.node.client
            for name, registry in (("honest", honest), ("hostile", hostile)):
                spec = {"url": registry.url, "prefix": name, "username": USERNAME, "password": PASSWORD}
                await node.apply(document("Upstream", name, spec))

            async def is_stored(repository: str) -> bool:
                only_stored = {"Cache-Control": "only-if-cached"}
                return (await client.head(f"/v2/{repository}/blobs/{layer}", headers=only_stored)).is_success

            async def has_failed() -> bool:
                return "sent wrong bytes" in (await client.get(f"/v2/hostile/app/blobs/{layer}")).text

            await client.get(f"/v2/honest/app/blobs/{layer}")
            await until(lambda: is_stored("honest/app"))
            await until(has_failed)
            assert not await is_stored("hostile/app")
