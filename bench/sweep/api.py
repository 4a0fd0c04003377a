"""The steps for the management API. A read needs no entry here if its required fields have the usual names."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from bench.sweep.dataset import APP, BUILDS, PROJECT, REGION, VULNERABILITY
from bench.sweep.site import Scenario, Site, Step, checked
from node.access import Action
from node.features.loaded import OPERATIONS

_OPERATIONS = {operation.name: operation for operation in OPERATIONS}
_SKIPPED = {
    "needs a cluster": """
        rotate_ca get_ca get_exposed_keys list_join_tokens delete_join_token create_tokens replace_member get_migration
        start_migration abort_migration inject_fault clear_fault move_leader update_member remove_member get_removal
        cancel_removal drain_region get_drain undrain_region preview_warming start_warming get_warming cancel_warming
        start_drill stop_drill put_drill_progress start_check get_check""",
    "needs an outside service": "start_authorization start_device_login send_webhook_test list_mirror_conflicts",
    "needs a restored cluster": "resume_outbound",
    "ends the sweep's logins": "log_out rotate_signing_key",
    "is measured through the CLI": """
        upload_feed_part publish_feeds remove_feed record_backup_verifications run_backup_schedule""",
}
DECLARED = [f"api {name}" for name in _OPERATIONS]
SKIPPED = {f"api {name}": reason for reason, names in _SKIPPED.items() for name in names.split()}


class _Steps:
    """Builds steps. A field can be a function, which gets the response of the previous step."""

    def __init__(self, site: Site) -> None:
        self._site = site
        digest = site.digest("v1")
        self._usual = {
            "reference": "v1",
            "old_reference": "v0",
            "tag": "v1",
            "digest": digest,
            "digests": digest,
            "project": PROJECT,
            "kind": "AdmissionPolicy",
            "id": site.drill,
            "action": "pull",
        }

    def __call__(self, name: str, variant: str = "", /, **given: Any) -> Step:
        site = self._site
        operation = _OPERATIONS[name]
        required = [field.name for field in msgspec.structs.fields(operation.request_type) if field.required]
        names_image = not {"reference", "digests", "tag"}.isdisjoint(required)
        usual = self._usual | {"repository": APP if names_image else BUILDS}
        client = site.maintainer if variant == "maintainer" else site.admin

        def run() -> bytes:
            fields = {field: usual[field] for field in required if field in usual}
            fields |= {field: value(site.last) if callable(value) else value for field, value in given.items()}
            path = operation.path.format(**{field: fields.pop(field, "") for field in operation.path_parameters})
            arguments: dict[str, Any] = {"json" if operation.has_body else "params": fields}
            response = checked(client.request(operation.method, path, **arguments))
            site.last = response.json()
            return response.content

        return Step(f"api {name}", run, variant)


def reads(site: Site) -> Iterator[Scenario]:
    """Yield each read as an administrator, and as a maintainer if its result depends on the caller's projects."""
    step = _Steps(site)
    layer = site.manifest("v1").json()["layers"][0]["digest"]
    fields: dict[str, dict[str, Any]] = {
        "get_resource": {"name": "signed"},
        "list_robot_keys": {"name": "main", "project": PROJECT},
        "list_webhook_deliveries": {"name": "main", "project": PROJECT},
        "get_blob": {"digest": layer},
        "search_contents": {"package": "absent"},
    }
    for name in ("list_usage", "get_project_usage", "list_project_pulls", "get_project_transfers"):
        fields[name] = {"flush": False}  # A flush would only add a wait.
    for name, operation in _OPERATIONS.items():
        if operation.method == "GET" and f"api {name}" not in SKIPPED:
            yield [step(name, **fields.get(name, {}))]
            if operation.delegated in (Action.PULL, Action.LIST):
                yield [step(name, "maintainer", **fields.get(name, {}))]

    yield [step("search_tags", "no match", text="absent")]
    yield [step("search_tags", "last page", after=f"{BUILDS}:build-9")]
    yield [step("search_contents", "matches", vulnerability=VULNERABILITY)]
    yield [step("list_images", "by date", sort="updated", limit=100)]
    yield [step("list_images", "untagged", view="untagged")]
    for name in ("describe_image", "get_admission", "get_scan", "get_image_report", "check_pull", "get_image"):
        yield [step(name, "platforms", reference="all")]


def writes(site: Site) -> Iterator[Scenario]:
    """Yield the writes, each together with those that undo it."""
    step = _Steps(site)
    yield from _resource_writes(step)
    yield from _account_writes(step)
    yield from _image_writes(step, site)


def _resource_writes(step: Callable[..., Step]) -> Iterator[Scenario]:
    rule = {"kind": "ReplicationRule", "name": "new", "project": PROJECT}
    yield [step("put_resource", **rule, spec={"regions": [REGION]}), step("delete_resource", **rule)]
    for kind, spec in (
        ("ResidencyRule", {"allowed_regions": [REGION]}),
        ("AdmissionPolicy", {"vulnerabilities": {}}),
        ("RetentionPolicy", {"keep_last": 1}),
    ):
        document: dict[str, Any] = {"kind": kind, "name": "new", "spec": spec | {"repositories": ["**"]}}
        yield [step("apply_resources", f"dry run of a {kind} on **", resources=[document], dry_run=True)]

    yield [step("preview_admission_draft", spec={"repositories": ["**"], "vulnerabilities": {}}, limit=100)]
    everything = {"name": "all", "repositories": ["**"], "regions": [REGION]}
    yield [step("plan_replication_policy", policy={"rules": [everything]})]
    yield [step("set_up_advisories", dry_run=True)]
    yield [step("replay_webhook", name="main", project=PROJECT, after="0")]
    yield [step("create_checkpoint")]
    yield [step("delete_unknown_blobs")]


def _account_writes(step: Callable[..., Step]) -> Iterator[Scenario]:
    member = {"project": "new", "subject": "user:ci-lead"}
    yield [
        step("create_project", name="new"),
        step("update_project", project="new", description="changed"),
        step("set_project_member", **member, role="reader"),
        step("remove_project_member", **member),
        step("delete_project", project="new", force=True),
    ]
    robot = {"name": "main", "project": PROJECT}
    yield [step("create_robot_key", **robot), step("delete_robot_key", **robot, id=lambda key: key["id"])]
    yield [step("create_personal_token", name="new"), step("delete_personal_token", name="new")]
    yield [
        step("put_resource", "user", kind="User", name="new", spec={}),
        step("set_password", name="new", password="a password for the sweep"),
        step("update_user", user="new", disabled=True),
        step("delete_user", user="new"),
    ]


def _image_writes(step: Callable[..., Step], site: Site) -> Iterator[Scenario]:
    small = {"repository": APP, "reference": "v0"}
    tags = [{"repository": BUILDS, "tag": "build-1"}]
    yield [step("delete_tags", tags=tags), step("restore_tags", tags=tags)]
    yield [step("delete_image", **small), step("roll_back_tags", repositories=APP, tags="v0")]
    by_digest = {"repository": APP, "digest": site.digest("v0")}
    yield [
        step("delete_image", "by digest", repository=APP, reference=by_digest["digest"]),
        step("restore_image", **by_digest),
        step("restore_tags", "of an image", tags=[{"repository": APP, "tag": "v0"}]),
    ]
    yield [step("pin_images", images=[small]), step("remove_pin", name=lambda pins: pins["items"][0]["name"])]
    yield [step("block_image", **small, reason="a test"), step("unblock_image", **small)]
    yield [step("set_repository_description", description="changed")]
    yield [step("import_pull_times", repository=APP, pulls=[{"digest": site.digest("v0")}])]
    yield [step("request_scan", **small)]
    yield [step("fetch_image", **small)]
    yield [step("purge_digest", "dry run", digest=site.digest("v0"), dry_run=True)]

    moved = f"{BUILDS}-moved"
    yield [step("rename_repository", target=moved), step("rename_repository", "back", repository=moved, target=BUILDS)]
    yield [step("run_retention", confirm=True), step("undo_retention_run", run=lambda run: run["id"])]
    yield [step("delete_repository"), step("restore_repository")]

    def promotion(_: object) -> list[dict[str, str]]:
        return [{"source": f"{APP}:v1", "target": f"{PROJECT}/promoted-{next(site.serials)}:v1"}]

    yield [step("promote_images", images=promotion)]
