"""Three regions give the same verdict from the moment a change is acknowledged, and keep it without a quorum."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from threading import Event

import httpx
import pytest

from tests.support.oci_client import retry_on_503
from tests.support.regions import AP, EU, US, IsolatedRegions
from tests.support.security.advisories import osv_record
from tests.support.security.images import Pushable, image_of, index_of, python_image, referrer
from tests.support.security.layers import layer, npm_package
from tests.support.security.remote import enforce, final_refusal, final_report, import_advisories, push, refusal
from tests.support.security.signing import SigningKey
from tests.support.waiting import eventually

KEY = SigningKey()
SIGNED = {"require_signature": {"public_keys": [KEY.public_pem]}}


def sign(client: httpx.Client, repository: str, image: Pushable) -> str:
    return push(client, repository, referrer(image, KEY.bundle_signature(image.digest)))


def statuses(regions: IsolatedRegions, repository: str, index: Pushable) -> set[int]:
    """Request the index `v1` and its child in every way. Each region's client reuses one connection."""
    references = ("v1", index.digest, index.children[0].digest)
    return {
        retry_on_503(partial(client.request, method, f"/v2/{repository}/manifests/{reference}")).status_code
        for reference, method, client in product(references, ("GET", "HEAD"), regions.clients)
    }


def warm_up(regions: IsolatedRegions, repository: str, index: Pushable) -> None:
    """Pull until every region has a cached verdict, which its fast path uses."""
    eventually(lambda: statuses(regions, repository, index) == {200})
    for _ in range(2):
        assert statuses(regions, repository, index) == {200}


def test_policy_and_deleted_signature_block_at_once(regions: IsolatedRegions) -> None:
    index = index_of(python_image(signed="1"), python_image(signed="2"))
    push(regions.clients[EU], "signed/app", index, "v1")
    warm_up(regions, "signed/app", index)
    enforce(regions.nodes[US], "signed", **SIGNED)
    assert statuses(regions, "signed/app", index) == {403}

    signature = sign(regions.clients[AP], "signed/app", index)
    warm_up(regions, "signed/app", index)
    enforce(regions.nodes[AP], "signed", **SIGNED, blocked_digests=[index.digest])
    assert statuses(regions, "signed/app", index) == {403}

    enforce(regions.nodes[EU], "signed", **SIGNED)
    warm_up(regions, "signed/app", index)
    retry_on_503(lambda: regions.clients[US].delete(f"/v2/signed/app/manifests/{signature}")).raise_for_status()
    assert statuses(regions, "signed/app", index) == {403}
    assert all("it is not signed" in refusal(each, "signed/app", "v1") for each in regions.clients)


def test_imported_advisory_blocks_at_once(regions: IsolatedRegions) -> None:
    index = index_of(python_image(flask="1.0"))
    enforce(regions.nodes[EU], "safe", vulnerabilities={"not_covered": "allow"})
    push(regions.clients[US], "safe/app", index, "v1")
    warm_up(regions, "safe/app", index)
    import_advisories(regions.nodes[AP], osv_record("CVE-2024-1", "PyPI", "flask", severity="critical"))
    assert statuses(regions, "safe/app", index) == {403}
    assert all("CVE-2024-1 in flask 1.0" in refusal(each, "safe/app", "v1") for each in regions.clients)


@pytest.mark.parametrize("namespace", ["unsigned", pytest.param("vulnerable", marks=pytest.mark.slow)])
def test_no_pull_gets_through_during_pushes(regions: IsolatedRegions, namespace: str) -> None:
    """The tag starts on an admitted image, so that the first push also has to outdate the fast path."""
    repository, done = f"{namespace}/app", Event()
    good, bad = python_image(django="9"), [python_image(django=f"1.{n}") for n in range(6)]
    if namespace == "unsigned":
        enforce(regions.nodes[EU], namespace, **SIGNED)
    else:
        import_advisories(regions.nodes[EU], osv_record("CVE-2024-2", "PyPI", "django", fixed="2", severity="critical"))
        enforce(regions.nodes[EU], namespace, vulnerabilities={})
    push(regions.clients[EU], repository, good, "latest")
    sign(regions.clients[EU], repository, good)
    assert final_refusal(regions.clients[EU], repository, "latest") == ""
    current, seen = bad[0], [Counter[str]() for _ in range(6)]

    def pull(number: int) -> None:
        with regions.nodes[number % 3].client() as client:
            while not done.is_set():
                response = client.get(f"/v2/{repository}/manifests/{'latest' if number < 3 else current.digest}")
                seen[number][response.headers.get("docker-content-digest", str(response.status_code))] += 1

    def refusals_exceed(before: list[int]) -> bool:
        return all(each["403"] > count for each, count in zip(seen, before, strict=True))

    with ThreadPoolExecutor(len(seen)) as pool:
        pullers = [pool.submit(pull, number) for number in range(len(seen))]
        try:
            eventually(lambda: all(each[good.digest] for each in seen[:3]))
            for number, current in enumerate(bad):
                push(regions.clients[number % 3], repository, current, "latest")
                if namespace == "vulnerable":
                    final_report(regions.nodes[EU], repository, "latest")
                eventually(partial(refusals_exceed, [each["403"] for each in seen]))
        finally:
            done.set()
    for each in pullers:
        each.result()
    assert {key for each in seen for key in each} <= {good.digest, "403", "404", "503"}


@pytest.mark.slow
def test_region_without_a_quorum_keeps_its_verdicts(regions: IsolatedRegions) -> None:
    client, images = regions.clients[EU], {tag: python_image(**{tag: "1"}) for tag in ("warm", "cold", "unsigned")}
    enforce(regions.nodes[US], "alone", **SIGNED)
    for tag, image in images.items():
        push(regions.clients[US], "alone/app", image, tag)
        if tag != "unsigned":
            sign(regions.clients[US], "alone/app", image)
    assert final_refusal(regions.clients[US], "alone/app", "cold") == final_refusal(client, "alone/app", "warm") == ""
    enforce(regions.nodes[US], "unscanned", vulnerabilities={})
    # No advisories cover this image, so it is blocked even if its scan ends before the quorum is lost.
    push(regions.clients[US], "unscanned/app", image_of(layer(npm_package("late", "1"))), "v1")
    for region in (US, AP):
        regions.nodes[region].kill()
    try:
        eventually(lambda: "meridian-stale" in client.get("/v2/alone/app/manifests/warm").headers)
        expected = {"alone/app/manifests/warm": 200, "alone/app/manifests/cold": 200}
        expected |= {"alone/app/manifests/unsigned": 403, "unscanned/app/manifests/v1": 403}
        for (path, status), method in product(expected.items(), ("GET", "HEAD")):
            response = client.request(method, f"/v2/{path}")
            assert response.status_code == status, (path, response.text)
            assert response.elapsed.total_seconds() < 1.5, path  # Less than any wait for a leader or for a scan.
    finally:
        regions.start(US, AP)
    assert "does not cover" in final_refusal(client, "unscanned/app", "v1")
