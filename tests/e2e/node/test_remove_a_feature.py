"""Deleting a feature's package and its one registration leaves a working node, CLI and console."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from tests.support.nodes import running_node
from tests.support.oci_client import push_image
from tests.support.upgrade.source_tree import copy_sources, run

pytestmark = pytest.mark.slow

URL = "https://example.invalid"


class Removable(NamedTuple):
    """A feature, one of its resources, and its command if it has one."""

    package: str
    kind: str
    spec: dict[str, Any]
    group: str = ""
    command: str = ""


WEBHOOKS = Removable("lifecycle.webhooks", "Webhook", {"url": URL, "secret": "change-me"}, "", "webhook")
OTHERS = [
    Removable("identity.anomalies", "ClusterSettings", {"anomalies": {"learning": "1d"}}, "audit", "anomalies"),
    Removable("external.mirrors", "Mirror", {"url": URL, "repositories": ["team/**"]}),
    Removable("external.upstreams", "Upstream", {"url": URL, "prefix": "cache"}),
]


def remove_feature(tree: Path, package: str) -> None:
    shutil.rmtree(tree / "node/features" / package.replace(".", "/"))
    enabled = tree / "node/features/enabled.py"
    lines = enabled.read_text().splitlines(keepends=True)
    lines.remove(f'    "{package}",\n')
    enabled.write_text("".join(lines))


def follow_all_links(browser: httpx.Client) -> set[str]:
    """Open every console page that links lead to, and return their paths. Each must succeed.

    Query strings are dropped, except for the parameter that names the image of a page.
    """
    found = {"/ui/"}
    pending = ["/ui/"]
    while pending:
        response = browser.get(pending.pop()).raise_for_status()
        links = set(re.findall(r'href="(/ui/[^"?#]*(?:\?image=[^"&#]*)?)', response.text))
        pending += links - found
        found |= links
    return found


@pytest.mark.parametrize("features", [[WEBHOOKS], OTHERS], ids=["webhooks", "others"])
def test_node_cli_and_console_work_without_the_feature(features: list[Removable], tmp_path: Path) -> None:
    tree = copy_sources(tmp_path / "source")
    for feature in features:
        remove_feature(tree, feature.package)

    with running_node(tmp_path / "node", gateways=1) as node:
        node.apply(*({"kind": feature.kind, "name": "default", "spec": feature.spec} for feature in features))
        node.apply({"kind": "Quota", "name": "team", "spec": {"max_tags": 9}})
        assert node.stop() == 0
        node.use_source_root(tree)
        node.start_and_wait()

        with node.client() as client:
            push_image(client, "v1", "team/app")
            client.get("/v2/team/app/manifests/v1").raise_for_status()
            assert {"/ui/policies/quotas", "/ui/images/team/app:v1"} <= follow_all_links(client)

        exported = run("meridian export", tree, node)
        assert "kind: Quota" in exported
        schemas = node.api("/openapi.json").json()["components"]["schemas"]
        metrics = node.admin("/metrics").raise_for_status().text
        for feature in features:
            is_shared = feature.kind == "ClusterSettings"  # Its section stays valid, and has no effect.
            assert (feature.kind in exported) == is_shared
            assert (f"spec.{feature.kind}" in schemas) == is_shared
            assert f"meridian_{feature.kind.lower()}_" not in metrics
            if feature.command:
                assert f"\n  {feature.command} " not in run(f"meridian {feature.group} --help", tree, node)

        node.wait_for("controllers_started")
        assert node.errors_logged() == 0
        assert node.stop() == 0
