"""Admission, scanning, access rules and retention apply to cached images from their first pull on."""

from __future__ import annotations

import json
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import RBAC, create_robot
from chaos.harness.images import IMAGE_INDEX, build_index
from chaos.harness.node import NodeProcess
from tests.support.cli import succeeds
from tests.support.distribution.origin import ALLOW_LOOPBACK, Origin, is_stored, new_image, pull
from tests.support.nodes import running_node
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable, index_of, python_image, referrer, tag_attachment
from tests.support.security.remote import apply_resource, enforce, final_refusal, import_advisories, refusal
from tests.support.security.signing import SigningKey
from tests.support.waiting import eventually

KEY = SigningKey()


def sign(origin: Origin, image: Pushable, form: str) -> None:
    """Sign as cosign does in a registry without the referrers API."""
    if form == "tag":
        origin.publish("", tag_attachment(image, KEY.tag_signature(image.digest)))
    else:
        signature = referrer(image, KEY.bundle_signature(image.digest))
        listing = Pushable(build_index([signature.descriptor]), IMAGE_INDEX, children=(signature,))
        origin.publish(image.digest.replace(":", "-"), listing)


@pytest.mark.parametrize("form", ["tag", pytest.param("bundle", marks=pytest.mark.slow)])
def test_signatures_come_along_and_decide_the_first_pull(
    node: NodeProcess, client: httpx.Client, origin: Origin, form: str
) -> None:
    origin.apply(node, tag_ttl="0s")
    enforce(node, origin.name, require_signature={"public_keys": [KEY.public_pem]})
    signed, unsigned = origin.publish("signed", index_of(new_image())), origin.publish("unsigned")
    sign(origin, signed, form)
    origin.proxy.fault, origin.proxy.only = "500", "/referrers/" if form == "tag" else ".sbom"
    assert "it is not signed" in refusal(client, origin.cached, "unsigned")
    assert final_refusal(client, origin.cached, "signed") == ""
    assert final_refusal(client, origin.cached, signed.children[0].digest) == ""
    sign(origin, unsigned, form)
    eventually(lambda: refusal(client, origin.cached, unsigned.digest) == "")


def test_signature_is_cached_without_a_policy(node: NodeProcess, client: httpx.Client, origin: Origin) -> None:
    origin.apply(node)
    sign(origin, image := origin.publish("v1"), "bundle")
    eventually(lambda: pull(client, origin.cached, "v1") and is_stored(client, origin.cached, "v1"))
    origin.proxy.fault = "down"
    (signature,) = client.get(f"/v2/{origin.cached}/referrers/{image.digest}").json()["manifests"]
    pull(client, origin.cached, signature["digest"])


def test_policy_judges_and_fetches_only_the_platform_that_is_pulled(
    node: NodeProcess, client: httpx.Client, origin: Origin
) -> None:
    origin.apply(node)
    import_advisories(node, osv_record("CVE-2024-1", "PyPI", "flask", severity="critical"))
    enforce(node, origin.name, vulnerabilities={})
    safe, vulnerable = python_image(safe="1"), python_image(flask="1.0")
    origin.publish("v1", index_of(safe, vulnerable, *(new_image() for _ in range(6))))

    assert (final_refusal(client, origin.cached, "v1"), final_refusal(client, origin.cached, safe.digest)) == ("", "")
    pull(client, origin.cached, safe.digest)
    downloads = [path.split("/")[-2] for method, path, _ in origin.proxy.requests if method == "GET"]
    assert (downloads.count("manifests"), downloads.count("blobs")) == (2, len(safe.blobs))

    assert "CVE-2024-1 in flask 1.0" in final_refusal(client, origin.cached, vulnerable.digest)
    enforce(node, origin.name, vulnerabilities={}, message="An edit changes nothing.")
    assert (refusal(client, origin.cached, "v1"), refusal(client, origin.cached, safe.digest)) == ("", "")
    assert node.api(f"/admissions/{origin.cached}?reference=v1").json()["admitted"]


@pytest.mark.slow
def test_retention_removes_a_cached_image_and_a_pull_restores_it(
    node: NodeProcess, client: httpx.Client, origin: Origin, tmp_path: Path
) -> None:
    origin.apply(node)
    images = {tag: origin.publish(tag) for tag in ("old", "new")}
    for tag in images:
        eventually(lambda tag=tag: pull(client, origin.cached, tag) and is_stored(client, origin.cached, tag))  # type: ignore[misc]
    apply_resource(node, "RetentionPolicy", origin.name, repositories=[f"{origin.name}/**"], keep_last=1)
    succeeds(tmp_path, "retention", "run", "--yes", MERIDIAN_SERVER=f"http://{node.address}")
    eventually(lambda: not is_stored(client, origin.cached, "old"))
    assert pull(client, origin.cached, "old") == images["old"].digest


def test_access_is_checked_on_the_cached_name_before_anything_is_fetched(origin: Origin, tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1, settings={**RBAC, **ALLOW_LOOPBACK}) as node, node.client() as client:
        origin.apply(node, default=True)
        image = origin.publish("v1")
        wrong, right = (
            create_robot(node, name, "reader", [glob]) for name, glob in {"a": origin.name, "b": origin.cached}.items()
        )
        paths = [f"/v2/{name}/manifests/v1" for name in (origin.cached, origin.name)]
        for path in (*paths, f"{paths[1]}?ns={origin.proxy.address}"):
            assert {client.get(path).status_code, client.get(path, auth=wrong).status_code} <= {401, 403}
        assert not origin.proxy.requests
        issued = client.get("/token", params={"scope": f"repository:{origin.name}:pull"}, auth=right)  # As Docker does.
        client.headers["authorization"] = f"Bearer {json.loads(issued.content)['token']}"
        assert pull(client, origin.name, "v1") == image.digest


@pytest.mark.slow
def test_new_advisory_for_a_pulled_platform_blocks_its_index(node, client, origin):
    """A node that has the image resolves only the tag."""
    origin.apply(node)
    import_advisories(node, osv_record("CVE-2024-1", "PyPI", "flask", severity="critical"))
    enforce(node, origin.name, vulnerabilities={})
    image = python_image(django="1.0")
    origin.publish("v1", index_of(image, new_image()))
    assert (final_refusal(client, origin.cached, "v1"), final_refusal(client, origin.cached, image.digest)) == ("", "")
    import_advisories(node, osv_record("CVE-2024-2", "PyPI", "django", severity="critical"))
    eventually(lambda: "CVE-2024-2" in refusal(client, origin.cached, "v1"))
