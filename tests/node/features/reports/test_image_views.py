"""Tests of the tag list, the package list and the comparison of images."""

from __future__ import annotations

import json

import pytest

from chaos.harness.images import build_index
from node.features.lifecycle.usage.sending import open_sender
from node.features.lifecycle.usage.usage_file import UsageFile
from tests.support.access import advance_wall_clock
from tests.support.management import Json, document
from tests.support.security.advisories import osv_record
from tests.support.security.images import INDEX, Pushable, image_of, python_image, referrer
from tests.support.security.layers import layer
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.shop import TEAM, set_up_shop
from tests.support.security.signing import SigningKey
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("cheap_passwords")

TAGS = "/tag-details/team/app"


@pytest.fixture
async def node(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> ScanningNode:
    """The terminal's node, without controllers. The user is an administrator."""
    speed_up(monkeypatch)
    await terminal.log_in(await terminal.node.user("root", "admin"))
    return ScanningNode(terminal.node.admin)


def multi_platform(**images: Pushable) -> Pushable:
    entries = [image.descriptor | {"platform": {"os": "linux", "architecture": name}} for name, image in images.items()]
    return Pushable(build_index(entries), INDEX, children=tuple(images.values()))


async def column(node: ScanningNode, field: str) -> Json:
    return {tag["name"]: tag[field] for tag in await node.api.items(TAGS)}


async def compare(node: ScanningNode, old: str, new: str, **fields: str) -> Json:
    return await node.api.get("/comparisons/team/app", old_reference=old, reference=new, **fields)


def changes(part: Json, key: str = "name") -> dict[str, str]:
    return {change[key]: change["change"] for change in part["changes"]}


async def test_tag_list_follows_scans_policies_and_time(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node.controllers():
        await set_up_shop(node)
    await node.push("team/app", python_image(six="1.0"), "new")
    assert await column(node, "verdict") == {"bad": "blocked", "good": "admitted", "new": "pending"}
    assert await column(node, "scan") == {"bad": "complete", "good": "complete", "new": "not_scanned"}
    assert "blocked 1 critical (1 suppressed) attested" in " ".join((await terminal.run("tag list team/app")).split())

    await node.api.apply(document("AdmissionPolicy", "safe", {"vulnerabilities": {"grace_period": "25s"}, **TEAM}))
    async with node.controllers():
        await node.advise(osv_record("CVE-2024-9", "PyPI", "click", severity="critical"))
    assert (await column(node, "admitted_until"))["good"]
    advance_wall_clock(monkeypatch, 26)
    assert (await column(node, "verdict"))["good"] == "blocked"

    monkeypatch.setattr("node.features.reports.verdicts.PAGE_SECONDS", -1)
    assert [len(page) for page in await node.api.pages(TAGS)] == [1, 1, 1]


async def test_summaries_count_suppressed_findings_and_give_the_age_of_stale_advisories(
    terminal: Terminal, node: ScanningNode
) -> None:
    exception = {
        "vulnerabilities": ["CVE-2024-1", "CVE-2024-2"],
        "owner": "shop",
        "reason": "unused",
        "expires": "2099-01-01",
        **TEAM,
    }
    await node.api.apply(document("VulnerabilityException", "jinja", exception))
    async with node.controllers():
        await set_up_shop(node)
    assert "admitted 0 (3 suppressed) " in " ".join((await terminal.run("tag list team/app")).split())

    await node.api.change_settings(scan={"max_advisory_age": "1h"})
    for command in ("tag list team/app", "image show team/app:bad", "image check team/app:bad"):
        assert "PyPI are stale: they are 24 h old, and the limit is 1 h" in await terminal.run(command)


async def test_brief_tag_list_has_whole_digests_and_no_verdicts(terminal: Terminal, node: ScanningNode) -> None:
    digest = await node.push("team/app", python_image(a="1"), "v1")
    brief = await terminal.run("tag list team/app --brief")
    assert (digest in brief, "VERDICT" in brief) == (True, False)


async def test_only_a_trusted_signature_is_verified(node: ScanningNode) -> None:
    keys = {"trusted": SigningKey(), "foreign": SigningKey()}
    await node.push("team/app", python_image(plain="1"), "plain")
    for tag, key in keys.items():
        image = python_image(**{tag: "1"})
        await node.push("team/app", image, tag)
        await node.push("team/app", referrer(image, key.bundle_signature(image.digest)))
    expected = {"trusted": "unverified", "foreign": "unverified", "plain": "none"}
    assert await column(node, "signature") == expected

    async def is_decided() -> bool:
        return "pending" not in (await column(node, "signature")).values()

    policy = {"require_signature": {"public_keys": [keys["trusted"].public_pem]}, **TEAM}
    await node.api.apply(document("AdmissionPolicy", "signed", policy))
    assert not await is_decided()
    async with node.controllers():
        await until(is_decided)
    assert await column(node, "signature") == expected | {"trusted": "verified"}


async def test_pulls_count_once_on_their_way_to_the_log(
    terminal: Terminal, node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.push("team/app", python_image(a="1"), "used")
    await node.push("team/app", python_image(a="2"), "idle")
    robot = await terminal.node.robot("ci", "reader")
    for method in ("GET", "GET", "HEAD"):
        await terminal.node.client.request(method, "/v2/team/app/manifests/used", auth=robot)

    async def is_counted() -> bool:
        idle, used = await node.api.items(TAGS)
        return (idle["pulls"], idle["last_pull"], used["pulls"], bool(used["last_pull"])) == (0, None, 3, True)

    await until(is_counted)
    monkeypatch.setattr(UsageFile, "acknowledge", lambda *_: None)  # The batch is then in both the file and the log.
    async with open_sender(node.api.services.this_member, node.api.services.proposer) as sender:
        await sender.send()
    assert await is_counted()


async def test_packages_are_paged_filtered_and_listed_by_platform(terminal: Terminal, node: ScanningNode) -> None:
    index = multi_platform(amd64=python_image(jinja="1.0", six="1"), arm64=python_image(jinja="1.0", click="8"))
    await node.push("team/app", index, "v1")
    assert "packages are unknown" in await terminal.run("image packages team/app:v1", code=3)
    async with node.controllers():
        await set_up_shop(node)
        await node.scan("team/app", "v1")

    (click, jinja), (six,) = await node.api.pages("/packages/team/app", reference="v1", limit=2)
    assert (click["platforms"], six["platforms"]) == (["linux/arm64"], ["linux/amd64"])
    assert (len(jinja["platforms"]), jinja["findings"]) == (2, {"critical": 1, "low": 1})
    for options, names in (("--filter JINJA@1", ["jinja"]), ("--platform linux/arm64", ["click", "jinja"])):
        listed = await terminal.json(f"image packages team/app:v1 {options}")
        assert [package["name"] for package in listed["items"]] == names
    assert "it has: linux/amd64" in await terminal.run("image packages team/app:v1 --platform plan9/386", code=1)


async def test_finding_is_fixed_only_if_a_scan_shows_that(terminal: Terminal, node: ScanningNode) -> None:
    async with node.controllers():
        await set_up_shop(node)
        images = {"upgraded": python_image(jinja="1.1"), "opaque": image_of(layer({"app": b"unknown"}))}
        for tag, image in (images | {"broken": image_of(b"\x1f\x8b is not gzip")}).items():
            await node.push("team/app", image, tag)
            await node.scan("team/app", tag)
    await node.push("team/app", python_image(jinja="2.0"), "unscanned")
    await node.push("other/app", python_image(jinja="1.0"), "bad")

    assert changes((await compare(node, "bad", "upgraded"))["findings"], "id") == {"CVE-2024-1": "fixed"}
    assert changes((await compare(node, "upgraded", "bad"))["findings"], "id") == {"CVE-2024-1": "added"}
    assert set(changes((await compare(node, "bad", "opaque"))["findings"], "id").values()) == {"unconfirmed"}
    excepted = await compare(node, "bad", "bad", old_repository="other/app")
    assert changes(excepted["findings"], "id") == {"CVE-2024-3": "suppressed"}
    for old, new in (("bad", "unscanned"), ("unscanned", "bad"), ("bad", "broken")):
        result = await compare(node, old, new)
        assert (result["packages"]["changes"], result["findings"]["changes"]) == (None, None)

    assert "pypi/jinja: 1.0 -> 1.1" in await terminal.run("image diff other/app:bad team/app:upgraded")
    assert "Findings: unknown" in await terminal.run("image diff team/app:bad team/app:unscanned")


async def test_layers_settings_and_platforms_are_compared(terminal: Terminal, node: ScanningNode) -> None:
    def build(*layers: bytes, **settings: object) -> Pushable:
        config = {"os": "linux", "architecture": "arm64", "config": settings}
        return image_of(*layers, config=json.dumps(config).encode())

    long = "x" * 5000
    old = build(b"base", b"a", b"b", b"old", Env=["SAME=1", f"LONG={long}1"], Cmd=["a b"], User="app")
    new = build(b"base", b"b", b"a", b"new", Env=["SAME=1", f"LONG={long}2"], Cmd=["a", "b"], Labels={"a.b": ""})
    await node.push("team/app", multi_platform(amd64=image_of(b"same"), arm64=old, s390x=image_of(b"z")), "old")
    await node.push("team/app", multi_platform(amd64=image_of(b"same"), arm64=new), "new")

    result = await compare(node, "old", "new")
    assert changes(result["platforms"]) == {"linux/arm64": "changed", "linux/s390x": "removed"}
    assert [change["change"] for change in result["layers"]["changes"]] == ["removed", "added", "moved", "moved"]
    assert changes(result["configuration"]) == {
        "config.Cmd": "changed",
        "config.Env.LONG": "changed",
        "config.Labels.a.b": "added",
        "config.User": "removed",
    }
    assert (await compare(node, old.digest, "new"))["layers"] == result["layers"]
    assert "Layers: 0 changes" in await terminal.run("image diff team/app:old team/app:new --platform linux/amd64")

    await node.push("team/app", multi_platform(), "empty")
    assert (await compare(node, "empty", "new"))["layers"]["state"] == "unknown"
    for config in (b"\xff", b"[]", b'{"a":' * 50_000, b'{"config":{"Env":[1]}}', b'{"a":["\xff"]}', b'{"a":"\\ud800"}'):
        await node.push("team/app", image_of(b"base", config=config), "odd")
        assert (await compare(node, "old", "odd"))["configuration"]["state"] == "unknown"
