"""No page or query of this release needs a newer schema than the cluster has during a rolling upgrade."""

from __future__ import annotations

import re
from pathlib import Path

from msgspec.structs import fields

from consensus.version import INITIAL_CLUSTER_VERSION
from node.features.loaded import OPERATIONS
from tests.support.console.client import Browser, paths
from tests.support.management import document, managed_node


async def test_every_page_and_query_responds(data_dir: Path) -> None:
    async with managed_node(data_dir, cluster_version=INITIAL_CLUSTER_VERSION) as api:
        scope = {"repositories": ["team/**"]}
        await api.apply(
            document("Robot", "ci"),
            document("Quota", "team", {**scope, "max_bytes": 10**9}),
            document("RetentionPolicy", "team", {**scope, "keep_last": 1}),
            document("AdmissionPolicy", "team", {**scope, "expression": "image.age_seconds >= 0"}),
        )
        digest = await api.node.push_image("team/app", "v1")
        deleted = await api.node.push_image("team/gone", "v1")
        (await api.client.delete(f"/images/team/gone/manifests/{deleted}")).raise_for_status()

        browser = Browser(api, "http://localhost")
        for path in paths("GET", repository=["team/app", "team/gone", "team/unknown"]):
            assert (await browser.get(path)).status_code < 500, path

        values = {"repository": "team/app", "reference": "v1", "tag": "v1", "digest": digest, "digests": digest}
        values |= {"project": "team", "kind": "Robot", "name": "ci", "action": "pull"}
        for operation in OPERATIONS:
            if operation.method != "GET":
                continue
            required = [field.encode_name for field in fields(operation.request_type) if field.required]
            query = {name: values.get(name, "1") for name in required}
            path = operation.path
            for name in re.findall(r"\{(\w+)\}", path):
                path = path.replace(f"{{{name}}}", query.pop(name))
            response = await browser.get(path, params=query)
            assert response.status_code < 500, path
