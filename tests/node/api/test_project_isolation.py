"""A maintainer can neither read nor change another project, weaken a cluster-wide rule, or reach a private address.

The requests are generated from the declared operations and kinds. The fields of a request get every combination of the
values in `aimed_at`. A new required field, a new kind for projects, or a new URL in one, fails until it is added here.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from consensus.model.projects import split_name
from consensus.state.read.resources import list_resources
from consensus.state.read.webhooks import webhook_progress
from node.access import Action
from node.auth.kinds import CLUSTER_ACTIONS
from node.features.loaded import KINDS, OPERATIONS
from node.management.operation import Operation
from tests.support.access import SecuredNode, headers_of, secured_node
from tests.support.management import Json, document

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("quick_usage_reports")]

OWN, VICTIM, ABSENT = "team", "team-victim", "team-absent"  # The maintainer's project is a prefix of the others.
HIDDEN = "confidential"  # It is in the victim's names and texts, and in no request.
ISSUER = "https://issuer.example.com"
FAR_FUTURE = "2999-01-01T00:00:00Z"
BLOCKED = "sha256:" + "b" * 64

# A valid spec of each kind that a project can have.
PROJECT_SPECS: dict[str, Json] = {
    "AdmissionPolicy": {"blocked_digests": [BLOCKED]},
    "DurabilityRule": {"copies": 2, "wait_on_push": True},
    "TagRule": {"immutable": ["release-*"], "deny": ["latest"]},
    "ReplicationRule": {"regions": ["eu"]},
    "RetentionPolicy": {"keep_last": 1, "max_removed_percent": 100, "interval": "0s"},
    "Robot": {},
    "RoleBinding": {"subjects": ["user:colleague"], "role": "writer"},
    "VulnerabilityException": {"vulnerabilities": ["CVE-1"], "owner": "us", "reason": "none", "expires": FAR_FUTURE},
    "Webhook": {"url": "https://hooks.example.com/"},
    "WorkloadIdentity": {"issuer": ISSUER, "audience": "meridian", "claims": {"sub": ["repo:team/app"]}},
}
PROJECT_KINDS = [kind for kind in KINDS if kind.max_per_project]

# The required fields that do not select what an operation acts on.
OTHER_FIELDS: Json = {
    "reason": "broken",
    "action": "pull",
    "after": "latest",
    "password": "a new and long password",
    "role": "maintainer",
    "seconds": 60,
    "subject": "user:lead",
}


@dataclass
class World:
    """A node with two projects. `lead` has the headers of the maintainer of OWN, and the rest describes VICTIM."""

    node: SecuredNode
    lead: dict[str, str]
    digest: str
    key_id: str
    pin: str
    run: int

    async def send(self, operation: Operation[Any, Any], fields: Json, sender: dict[str, str]) -> httpx.Response:
        others = {name: value for name, value in fields.items() if name not in operation.path_parameters}
        arguments: Json = {"json" if operation.has_body else "params": others}
        path = operation.path.format(**fields)
        return await self.node.client.request(operation.method, path, headers=sender, **arguments)

    async def protected_state(self) -> object:
        """Return everything that the maintainer must not change."""
        services = self.node.services
        resources = [
            stored
            for kind in KINDS
            for stored in services.state.read_blocking(lambda txn, name=kind.name: list_resources(txn, name))  # type: ignore[misc]
            if not is_own(stored.kind, stored.name, stored.spec)
        ]
        progress = services.state.read_blocking(webhook_progress)
        cursors = {name: value for name, value in progress.items() if split_name(name)[0] != OWN}
        events = await self.node.admin.items("/events", repositories=f"{VICTIM}/**")
        return resources, cursors, events


def is_own(kind: str, name: str, spec: bytes) -> bool:
    is_own_pin = kind == "Pin" and json.loads(spec)["repository"].startswith(f"{OWN}/")
    return split_name(name)[0] == OWN or (kind, name) in (("Project", OWN), ("User", "lead")) or is_own_pin


def resources_of(project: str, name: str) -> list[Json]:
    """Return a resource of each kind for projects. The rules have no effect on the pushes of these tests."""
    specs = dict(
        PROJECT_SPECS, DurabilityRule={"copies": 2, "wait_on_push": True, "repositories": [f"{project}/durable"]}
    )
    return [document(kind.name, name, specs[kind.name], project=project) for kind in PROJECT_KINDS]


@pytest.fixture
async def world(data_dir: Path) -> AsyncIterator[World]:
    async with secured_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as node:
        admin = node.admin
        await admin.apply(
            document("Project", OWN),
            document("Project", VICTIM, {"description": HIDDEN}),
            *(document("User", name) for name in ("lead", "colleague")),
            document("RoleBinding", "lead", {"subjects": ["user:lead"], "role": "maintainer"}, project=OWN),
            document("WorkloadIdentity", HIDDEN, PROJECT_SPECS["WorkloadIdentity"]),
            document("Webhook", "target", {"url": f"https://{HIDDEN}.example.com/"}),
            *(document("Quota", project, {"max_tags": 1000}) for project in (VICTIM, HIDDEN)),
            document("TagRule", "target", {"repositories": [f"{OWN}/**", f"{HIDDEN}/**"], "immutable": ["fixed"]}),
        )
        await admin.apply(*resources_of(VICTIM, "target"), *resources_of(VICTIM, HIDDEN))

        await admin.node.push_image(f"{OWN}/app", "v1", "own")
        await admin.node.push_image(f"{VICTIM}/{HIDDEN}", "v1", "other")
        await admin.node.push_image(f"{VICTIM}/app", "v1", "old")
        await admin.node.push_image(f"{VICTIM}/app", HIDDEN, "kept")
        digest = await admin.node.push_image(f"{VICTIM}/app", "v1", "new", annotations={HIDDEN: HIDDEN})
        key = await admin.post("/robots/target/keys", project=VICTIM)
        await admin.post("/pins", images=[{"repository": f"{VICTIM}/{HIDDEN}", "reference": "v1"}], reason=HIDDEN)
        (pin,) = await admin.items("/resources/Pin")
        for tag in ("removed", "kept"):
            await admin.node.push_image(f"{VICTIM}/{HIDDEN}-builds", tag, tag)
        await admin.post("/retention/runs", repositories=f"{VICTIM}/{HIDDEN}-builds")
        (run,) = await admin.items("/retention/runs")

        lead = await node.bearer(await node.user("lead"), "registry:api:*")
        yield World(node, lead, digest, key["id"], pin["name"], run["id"])


def aimed_at(world: World, operation: Operation[Any, Any]) -> dict[str, list[Any]]:
    """Return the values with which each field can name the victim, alone or together with the own project."""
    app = f"{VICTIM}/app"
    values: dict[str, list[Any]] = {
        "project": [VICTIM, OWN],
        "name": ["target", VICTIM, f"{VICTIM}/target", world.pin],
        "kind": [kind.name for kind in KINDS],
        "repository": [app],
        "repositories": [app, f"{VICTIM}/**", f"{OWN}**"],
        "reference": ["v1", world.digest],
        "tag": ["v1"],
        "tags": ["v1"],
        "digest": [world.digest],
        "digests": [world.digest],
        "pulls": [[{"digest": world.digest}]],
        "to": [world.digest],
        "text": [VICTIM],
        "package": ["flask"],
        "id": [world.key_id],
        "principal": [f"robot:{VICTIM}/target"],
        "user": ["colleague"],
        "run": [world.run],
        "prune": [True],
        "confirm": [True],
        "resources": [[], [document("Robot", "target", {"disabled": True}, project=VICTIM)]],
        "spec": [{}],
        "images": [[{"repository": name, "reference": world.digest}] for name in (app, f"{OWN}/app")],
    }
    if operation.name == "promote_images":
        pairs = [(f"{app}:v1", f"{OWN}/copy"), (f"{OWN}/app:v1", app), (f"{OWN}/app@{world.digest}", f"{OWN}/copy:v1")]
        values["images"] = [[{"source": source, "target": target}] for source, target in pairs]
    if operation.name == "compare_images":
        values |= {"repository": [app, f"{OWN}/app"], "old_repository": [app], "old_reference": ["v1", world.digest]}
    if operation.name == "check_pull":
        values |= {"repository": [app, f"{OWN}/app"], "subject": [f"robot:{VICTIM}/target", "anonymous"]}
    if operation.name == "rename_repository":
        values["repository"] = [app, f"{OWN}/app"]
        values["target"] = [app, f"{VICTIM}/new", f"{OWN}/app"]
    if operation.name in ("delete_tags", "restore_tags"):
        values["tags"] = [[{"repository": name, "tag": "v1"} for name in (f"{OWN}/app", app)]]
    if operation.name == "create_personal_token":
        values["repositories"] = [[app]]
    return values


def requests_for(world: World, operation: Operation[Any, Any]) -> Iterator[Json]:
    """Yield every combination of the aimed values. Optional fields are also left out."""
    aimed = aimed_at(world, operation)
    choices = {}
    for field in msgspec.structs.fields(operation.request_type):
        if field.required:
            assert field.name in aimed | OTHER_FIELDS, f"add a value for {field.name} of {operation.name}"
            choices[field.name] = aimed.get(field.name) or [OTHER_FIELDS[field.name]]
        elif field.name in aimed:
            choices[field.name] = [*aimed[field.name], None]

    for combination in product(*choices.values()):
        yield {name: value for name, value in zip(choices, combination, strict=True) if value is not None}


def is_for_administrators(operation: Operation[Any, Any]) -> bool:
    return operation.permission in CLUSTER_ACTIONS and operation.delegated is None


def aimed_at_absent(fields: Json) -> Json:
    renamed: Json = json.loads(json.dumps(fields).replace(VICTIM, ABSENT))
    return renamed


async def test_no_operation_reads_or_changes_another_project(world: World) -> None:
    before = await world.protected_state()
    for operation in sorted(OPERATIONS, key=lambda operation: operation.name == "log_out"):
        if operation.permission is Action.PUBLIC:  # These start a login, and have no caller.
            continue
        if is_for_administrators(operation):
            fields = dict.fromkeys(operation.path_parameters, "target")
            assert (await world.send(operation, fields, world.lead)).status_code == 403, operation.name
            continue

        statuses = set()
        for fields in requests_for(world, operation):
            response = await world.send(operation, fields, world.lead)
            description = f"{operation.name} {fields}: {response.status_code} {response.text}"
            statuses.add(response.status_code)
            assert response.is_success or response.status_code in (400, 403, 404, 409), description
            assert HIDDEN not in response.text, description
            if operation.path.startswith("/api/v1/tokens"):  # These answers repeat the names that the maintainer chose.
                continue
            if VICTIM not in json.dumps(fields):
                assert VICTIM not in response.text, description
            else:
                control = await world.send(operation, aimed_at_absent(fields), world.lead)
                assert control.status_code == response.status_code, description
                assert response.is_success or control.text == response.text.replace(VICTIM, ABSENT), description

        assert statuses != {400}, f"no request to {operation.name} was valid: {description}"
        assert await world.protected_state() == before, operation.name


async def test_the_same_reads_show_an_administrator_the_other_project(world: World) -> None:
    """This is the control for the test above: its requests are aimed well enough to reveal something."""
    administrator = await world.node.bearer(await world.node.user("root", "admin", "**"), "registry:api:*")
    revealing = set()
    for operation in OPERATIONS:
        if operation.method != "GET" or is_for_administrators(operation) or operation.permission is Action.PUBLIC:
            continue
        for fields in requests_for(world, operation):
            if HIDDEN in (await world.send(operation, fields, administrator)).text:
                revealing.add(operation.name)
                break

    expected = {"list_resources", "get_resource", "list_tags", "list_events", "list_pins", "list_quotas"}
    assert expected | {"list_webhooks", "list_projects", "describe_image", "search_tags"} <= revealing


async def test_each_kind_is_confined_to_the_own_project(world: World) -> None:
    assert {kind.name for kind in PROJECT_KINDS} == PROJECT_SPECS.keys()
    before = await world.protected_state()

    async def apply(*documents: Json) -> httpx.Response:
        return await world.node.call(world.lead, "POST", "/apply", resources=documents)

    created = await apply(*resources_of(OWN, "target"))
    assert created.status_code == 200, created.text
    assert HIDDEN not in created.text
    assert VICTIM not in created.text

    for kind in PROJECT_KINDS:
        spec = PROJECT_SPECS[kind.name]
        attempts = [document(kind.name, name, spec, project=VICTIM) for name in ("target", "new")]
        for glob in (
            ("**", f"{VICTIM}/**", f"{OWN}**", f"{OWN}*/**") if "repositories" in kind.schema["properties"] else ()
        ):
            attempts.append(document(kind.name, "new", spec | {"repositories": [glob]}))
            if kind.has_selector:
                attempts.append(document(kind.name, "new", spec | {"repositories": [glob]}, project=OWN))
        for attempt in attempts:
            assert (await apply(attempt)).status_code in (400, 403), attempt
    assert await world.protected_state() == before


@pytest.mark.parametrize("request_fields", [{"project": OWN}, {}], ids=["by the maintainer", "by an administrator"])
async def test_pruning_deletes_each_kind_in_the_own_project_only(world: World, request_fields: Json) -> None:
    await world.node.admin.apply(*resources_of(OWN, "target"), owner="pipeline")
    sender = world.lead if request_fields else await world.node.user("root", "admin", "**")
    before = await world.protected_state()

    pruned = await world.node.call(
        sender, "POST", "/apply", resources=[], prune=True, owner="pipeline", **request_fields
    )
    assert sorted(change["kind"] for change in pruned.json()["changes"]) == sorted(PROJECT_SPECS)
    assert await world.protected_state() == before


async def test_own_resources_do_not_weaken_cluster_wide_rules(world: World) -> None:
    node, app = world.node, f"{OWN}/app"
    blocked = await node.admin.node.push_image(app, "blocked", "blocked")
    for tag in ("fixed", "a", "b"):
        await node.admin.node.push_image(app, tag, tag)
    everything = {"repositories": ["**"]}
    await node.admin.apply(
        document("AdmissionPolicy", "target", everything | {"blocked_digests": [blocked]}),
        document("RetentionPolicy", "target", everything | {"keep_last": 100, "interval": "0s"}),
    )
    tags = await node.admin.items(f"/repositories/{app}/tags")

    weakest = {
        "AdmissionPolicy": {"mode": "warn", "blocked_digests": [blocked]},
        "TagRule": {"immutable": ["fixed"], "allow_delete": True},
        "RetentionPolicy": PROJECT_SPECS["RetentionPolicy"] | {"remove_untagged_after": "1s"},
    }
    documents = [own | {"spec": weakest.get(own["kind"], own["spec"])} for own in resources_of(OWN, "target")]
    (await node.call(world.lead, "POST", "/apply", resources=documents)).raise_for_status()
    (await node.call(world.lead, "POST", "/retention/runs", repositories=f"{OWN}/**", confirm=True)).raise_for_status()

    lead = headers_of(("lead", "the password of lead"))
    assert (await node.client.get(f"/v2/{app}/manifests/blocked", headers=lead)).status_code == 403
    assert (await node.client.get(f"/v2/{app}/manifests/a", headers=lead)).status_code == 200
    assert (await node.client.delete(f"/v2/{app}/manifests/fixed", headers=lead)).is_client_error
    assert await node.admin.items(f"/repositories/{app}/tags") == tags


def url_fields(schema: object) -> set[str]:
    """Return the names of the fields of a JSON Schema, at any depth, that look as if they hold a URL."""
    if isinstance(schema, list):
        return {name for child in schema for name in url_fields(child)}
    if not isinstance(schema, dict):
        return set()
    names = {name for name in schema.get("properties", ()) if any(word in name for word in ("url", "uri", "issuer"))}
    return names | url_fields(list(schema.values()))


async def test_no_url_of_a_project_reaches_a_private_address(world: World) -> None:
    """The node allows loopback addresses, but only for the resources of administrators."""
    urls = {(kind.name, field) for kind in PROJECT_KINDS for field in url_fields(kind.schema)}
    only_compared = {("AdmissionPolicy", "issuer")}  # It is compared with a field of a signer's certificate.
    of_identities = {("WorkloadIdentity", "issuer"), ("WorkloadIdentity", "jwks_url")}
    assert urls == {("Webhook", "url")} | of_identities | only_compared

    connections: list[asyncio.StreamWriter] = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        writer.close()

    node = world.node
    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        for host in ("127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433"):
            url = f"http://{host}:{port}/"
            for kind, field in of_identities:
                spec = PROJECT_SPECS[kind] | {field: url}
                refused = await node.call(world.lead, "PUT", f"/resources/{kind}/ci", project=OWN, spec=spec)
                assert refused.status_code == 400, refused.text

            await node.call(world.lead, "PUT", "/resources/Webhook/hook", project=OWN, spec={"url": url})
            await node.call(world.lead, "POST", "/webhooks/hook/test", project=OWN)
        assert not connections

        await node.admin.apply(document("Webhook", "control", {"url": f"http://127.0.0.1:{port}/"}))
        await node.admin.post("/webhooks/control/test")
        assert connections
