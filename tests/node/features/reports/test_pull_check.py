"""Tests that `meridian image check` agrees with real pulls, changes nothing and reveals nothing."""

from __future__ import annotations

from itertools import product

import pytest

from chaos.harness.access import binding
from consensus.system import clock
from node.telemetry.logs import timestamp
from tests.support.access import SecuredNode, Sender, advance_wall_clock, headers_of, set_throttle_clock
from tests.support.management import Json, document
from tests.support.security.images import image_of, index_of, python_image
from tests.support.security.node import ScanningNode
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.usefixtures("cheap_passwords")

ADDRESS = "192.0.2.1"  # That of `SecuredNode.client`.
IMAGE = python_image(jinja="1.0")
REPOSITORIES = ("team/app", "team/blocked", "team/warned", "team/abroad", "team/lost", "team/index", "open/base")


async def check(node: SecuredNode, sender: Sender, repository: str = "team/app", **fields: str) -> Json:
    response = await node.call(sender, "GET", f"/pull-checks/{repository}", reference="v1", **fields)
    assert response.status_code == 200, response.text
    return dict(response.json())


async def can_pull(node: SecuredNode, sender: Sender, repository: str) -> bool:
    """Pull the tag v1 with all of its manifests and blobs."""
    paths = ["manifests/v1"]
    while paths:
        path = paths.pop()
        response = await node.client.get(f"/v2/{repository}/{path}", headers=headers_of(sender))
        if response.status_code != 200:
            return False
        manifest = response.json() if path.startswith("manifests") else {}
        paths += [f"manifests/{entry['digest']}" for entry in manifest.get("manifests", ())]
        if "config" in manifest:
            paths += [f"blobs/{blob['digest']}" for blob in (manifest["config"], *manifest["layers"])]
    return True


async def create_images(node: SecuredNode) -> None:
    images = ScanningNode(node.admin)
    special = {"team/lost": image_of(b"a lost layer"), "team/index": index_of(IMAGE)}
    for repository in REPOSITORIES:
        await images.push(repository, special.get(repository, IMAGE), "v1")
    for file in (node.services.config.data / "blobs").glob("sha256/*/*"):
        if file.read_bytes() == b"a lost layer":
            file.unlink()

    # Blocking this index blocks its platform, which the tagged index shares.
    sibling = await images.push("team/index", index_of(IMAGE, annotations={"other": "index"}))
    blocked = {"blocked_digests": [IMAGE.digest]}
    await node.admin.apply(
        document("Project", "open", {"public": True}),
        document("AdmissionPolicy", "strict", {"repositories": ["team/blocked"], **blocked}),
        document("AdmissionPolicy", "lenient", {"repositories": ["team/warned"], "mode": "warn", **blocked}),
        document("AdmissionPolicy", "sibling", {"repositories": ["team/index"], "blocked_digests": [sibling]}),
        document("ResidencyRule", "abroad", {"repositories": ["team/abroad"], "denied_regions": ["eu"]}),
    )


async def create_subjects(node: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> dict[str, Sender]:
    set_throttle_clock(monkeypatch, 0)
    await node.admin.apply(document("Role", "responder", {"actions": ["pull", "pull-unverified"]}))
    senders: dict[str, Sender] = {
        "anonymous": None,
        "user:member": await node.user("member"),
        "user:stranger": await node.user("stranger"),
        "user:denied": await node.user("denied", "reader"),
        "robot:responder": await node.robot("responder", "responder"),
        "robot:confined": await node.robot("confined", "reader", repositories=["team/warned"]),
        "robot:near": await node.robot("near", "reader", allowed_networks=["192.0.2.0/24"]),
        "robot:far": await node.robot("far", "reader", allowed_networks=["10.0.0.0/8"]),
        "robot:disabled": await node.robot("disabled", "reader"),
        "robot:expired": await node.robot("expired", "reader", expires=timestamp(clock.cluster_ms() + 600_000)),
        "robot:throttled": await node.robot("throttled", "reader"),
    }
    deny = {"subjects": ["user:denied"], "role": "reader", "repositories": ["**"], "effect": "deny"}
    await node.admin.apply(
        document("Group", "devs", {"members": ["user:member"]}),
        binding("devs", "group:devs", "reader", "team/**"),
        document("RoleBinding", "ban", deny),
        document("Robot", "disabled", {"disabled": True}),
        document("RateLimit", "slow", {"subjects": ["robot:throttled"], "requests_per_second": 1, "burst": 1}),
    )
    advance_wall_clock(monkeypatch, 601)
    await node.pull("team/app", senders["robot:throttled"])
    return senders | {"group:devs": senders["user:member"]}


@pytest.mark.e2e
async def test_check_agrees_with_real_pulls(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await create_images(secured)
    senders = await create_subjects(secured, monkeypatch)
    root = await secured.user("root", "admin")

    reasons = {}
    for subject, repository in product(senders, (*REPOSITORIES, "team/absent")):
        answer = await check(secured, root, repository, subject=subject, address=ADDRESS)
        expected = "allowed" if await can_pull(secured, senders[subject], repository) else "refused"
        assert answer["result"] == expected, (repository, answer)
        if subject.startswith("user:"):
            assert (await check(secured, senders[subject], repository))["result"] == expected
        reasons[subject, repository] = answer["reason"] or "allowed"

    for case, phrase in {
        ("anonymous", "open/base"): "allowed",
        ("robot:responder", "team/blocked"): "allowed",
        ("user:stranger", "team/app"): "no role binding",
        ("user:denied", "team/app"): "RoleBinding ban",
        ("user:member", "team/blocked"): "AdmissionPolicy strict",
        ("user:member", "team/index"): "AdmissionPolicy sibling",
        ("user:member", "team/abroad"): "ResidencyRule abroad",
        ("user:member", "team/lost"): "is lost",
        ("robot:confined", "team/app"): "limits of Robot confined",
        ("robot:far", "team/app"): "allowed_networks",
        ("robot:disabled", "team/app"): "is disabled",
        ("robot:expired", "team/app"): "expired at",
        ("robot:throttled", "team/app"): "RateLimit slow",
    }.items():
        assert phrase in reasons[case], case
    assert (await check(secured, root, subject="robot:far"))["result"] == "unknown"


async def test_check_starts_no_scan_asks_no_upstream_and_counts_nothing(secured: SecuredNode) -> None:
    await ScanningNode(secured.admin).push("team/app", IMAGE, "v1")
    await ScanningNode(secured.admin).push("team/free", IMAGE, "v1")
    root = await secured.bearer(await secured.user("root", "admin"), "registry:api:*")
    robot = await secured.robot("ci", "reader")
    await secured.admin.apply(
        document("AdmissionPolicy", "safe", {"repositories": ["team/app"], "vulnerabilities": {}}),
        document("Upstream", "hub", {"url": "https://upstream.invalid", "prefix": "hub"}),
        document("RateLimit", "slow", {"subjects": ["robot:ci"], "requests_per_second": 0.001, "burst": 1}),
    )
    applied = secured.services.state.read_blocking(lambda txn: txn.applied)
    secured.audited.clear()

    for repository, phrase in (("team/app", "not been scanned"), ("hub/alpine", "Upstream")):
        answer = await check(secured, root, repository, subject="robot:ci")
        assert (answer["result"], phrase in answer["reason"]) == ("unknown", True), answer
    assert (await check(secured, root, "team/free", subject="robot:ci"))["allowed"]

    assert secured.services.state.read_blocking(lambda txn: txn.applied) == applied
    assert secured.audited == []
    assert await secured.pull("team/free", robot) == 200


async def test_check_reveals_no_hidden_image_or_account(secured: SecuredNode) -> None:
    lead = await secured.user("lead", "maintainer", "team/**")
    reader = await secured.user("reader", "reader", "team/**")

    async def answers() -> list[Json]:
        return [await check(secured, lead, "other/app"), await check(secured, lead, subject="robot:other")]

    before = await answers()
    await ScanningNode(secured.admin).push("other/app", IMAGE, "v1")
    await secured.admin.apply(document("Robot", "other", {"disabled": True}))
    assert await answers() == before

    outsiders = ((reader, "team/app"), (lead, "other/app"))
    for (sender, repository), subject in product(outsiders, ("robot:other", "user:absent", "group:devs", "anonymous")):
        response = await secured.call(sender, "GET", f"/pull-checks/{repository}", reference="v1", subject=subject)
        assert response.status_code == 403


async def test_command_exits_with_the_result(terminal: Terminal) -> None:
    await ScanningNode(terminal.node.admin).push("team/app", IMAGE, "v1")
    await terminal.node.robot("ci", "reader", allowed_networks=["10.0.0.0/8"])
    await terminal.log_in(await terminal.node.user("root", "admin"))

    assert "RoleBinding user-root" in await terminal.run("image check team/app:v1")
    assert "Refused: anonymous" in await terminal.run("image check team/app:v1 --as anonymous", code=1)
    assert "It is unknown" in await terminal.run("image check team/app:v1 --as robot+ci", code=3)
    assert (await terminal.json("image check team/app:v1 --as robot:ci --address 10.0.0.1"))["allowed"]
    assert "the regions are: eu" in await terminal.run("image check team/app:v1 --region mars", code=1)


async def test_blocked_image_fails_a_pipeline_whose_robot_may_pull_it(terminal: Terminal) -> None:
    node = terminal.node
    await ScanningNode(node.admin).push("team/app", IMAGE, "v1")
    await node.admin.apply(document("Role", "signer", {"actions": ["pull", "pull-unverified"]}))
    await terminal.log_in(await node.robot("ci", "signer", "team/**"))
    assert (await terminal.json("image check team/app:v1"))["admitted"]

    await node.admin.apply(
        document("AdmissionPolicy", "strict", {"repositories": ["**"], "blocked_digests": [IMAGE.digest]})
    )
    assert "strict (enforce)" in await terminal.run("image check team/app:v1", code=1)
