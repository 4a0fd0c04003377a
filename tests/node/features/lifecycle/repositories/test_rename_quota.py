"""A rename into another project takes the repository's deleted layers with it."""

from __future__ import annotations

from pathlib import Path

from node.registry.rules import DELETED_QUOTA_FACTOR
from tests.support.lifecycle.retention import Repo
from tests.support.management import document, managed_node

MAX_BYTES = 1000
DELETED_BYTES = DELETED_QUOTA_FACTOR * MAX_BYTES


async def test_rename_obeys_the_limit_on_deleted_layers(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:

        async def rename(old: str, new: str, *, dry_run: bool = False) -> str:
            response = await api.client.post(f"/repository-renames/{old}", json={"target": new, "dry_run": dry_run})
            return "renamed" if response.is_success else response.text

        for name, seed in (("pay/first", "a"), ("pay/same", "a"), ("pay/other", "b")):
            repo = Repo(api, name)
            await repo.image("v1", seed="small")
            assert await repo.delete(await repo.image(seed=seed * (DELETED_BYTES * 3 // 4)))
        await api.apply(document("Quota", "shop", {"max_bytes": MAX_BYTES}))

        assert await rename("pay/first", "shop/first") == "renamed"
        for dry_run in (True, False):
            assert "deleted layers" in await rename("pay/other", "shop/other", dry_run=dry_run)

        # A project above the limit can still take a repository that adds no deleted layer.
        await api.apply(document("Quota", "shop", {"max_bytes": MAX_BYTES // 2}))
        assert await rename("pay/same", "shop/same") == "renamed"
