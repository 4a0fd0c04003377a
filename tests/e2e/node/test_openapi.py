"""Checks the OpenAPI document of the management API against real nodes, with Schemathesis and with examples."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

import httpx
import pytest
import schemathesis
from jsonschema import Draft202012Validator

from chaos.harness.access import RBAC, create_user
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from node.api.management.openapi import openapi_document
from node.config.schema import LimitsConfig
from node.features.identity.access.feature import FEATURE as ACCESS
from node.features.loaded import KINDS, OPERATIONS
from node.http import head
from node.management.operation import PREFIX
from tests.support.consensus.etcd import ENGINE
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.management import document, drill_progress, drill_summary
from tests.support.nodes import running_node, wait_until_ready
from tests.support.oci_client import push_blob, push_image
from tests.support.seeds import SEED, examples
from tests.support.waiting import eventually

RULE = document("ReplicationRule", "all", {"repositories": ["**"], "regions": ["eu", "sa"]})
IMAGE = "/replication/images/{repository}/manifests/{reference}"
BLOB = "/replication/blobs/{digest}"
RESOURCE = "/resources/{kind}/{name}"
MEMBER = "/cluster/members/{member}"
# These are the statuses that Schemathesis accepts for invalid data by default, and those for oversized requests.
REJECTION_STATUSES = [400, 401, 403, 404, 405, 406, 409, 413, 414, 415, 422, 428, 429, 431, "5xx"]
APP: dict[str, Any] = {"repository": "team/app", "reference": "v1", "tag": "v1"}


@cache
def strict_document() -> dict[str, Any]:
    """Return the served document, changed so that its schemas reject undocumented fields."""
    kinds = sorted(KINDS, key=lambda kind: kind.name)
    content: dict[str, Any] = json.loads(json.dumps(openapi_document(OPERATIONS, kinds)))
    for schema in content["components"]["schemas"].values():
        if "properties" in schema:
            schema["additionalProperties"] = False
    return content


def test_document_is_valid_and_internally_consistent() -> None:
    content = strict_document()
    assert content["openapi"] == "3.1.0"
    schemathesis.openapi.from_dict(content).validate()
    schemas = content["components"]["schemas"]
    for schema in schemas.values():
        Draft202012Validator.check_schema(schema)
        assert schema.get("description"), schema
    assert set(re.findall(r'"#/components/schemas/(.*?)"', json.dumps(content))) == set(schemas)
    names = [operation["operationId"] for methods in content["paths"].values() for operation in methods.values()]
    assert len(set(names)) == len(OPERATIONS)
    for path, methods in content["paths"].items():
        for operation in methods.values():
            assert operation["summary"]
            in_path = [each["name"] for each in operation["parameters"] if each["in"] == "path"]
            assert sorted(in_path) == sorted(re.findall(r"\{(\w+)\}", path))


def test_every_operation_documents_the_responses_of_the_http_server() -> None:
    rejections = {value for value in vars(head).values() if isinstance(value, head.Rejection)}
    rejections.remove(head.CONNECT_UNSUPPORTED)  # No operation has this method.
    statuses = {str(rejection.status) for rejection in rejections}
    for methods in strict_document()["paths"].values():
        for operation in methods.values():
            assert statuses <= set(operation["responses"]), operation["operationId"]


def test_the_longest_documented_parameters_fit_in_a_url() -> None:
    for path, methods in strict_document()["paths"].items():
        for operation in methods.values():
            longest_values = {
                parameter["name"]: "x" * parameter["schema"].get("maxLength", 0)
                for parameter in operation["parameters"]
            }
            assert len(httpx.URL(path, params=longest_values).raw_path) <= LimitsConfig().url_bytes, path


def write_schemathesis_config(directory: Path, known_values: dict[str, list[str]]) -> None:
    """Make Schemathesis use the known value of a parameter in most requests, so that they reach existing objects."""
    lines = [f"dictionaries.{name}.values = {json.dumps(values)}" for name, values in known_values.items()]
    lines += [f'parameters."path.{name}" = {{ dictionary = "{name}", probability = 0.8 }}' for name in known_values]
    lines.append(f"checks.negative_data_rejection.expected-statuses = {json.dumps(REJECTION_STATUSES)}")
    (directory / "schemathesis.toml").write_text("\n".join(lines))


def populate(node: NodeProcess) -> dict[str, list[str]]:
    """Give the node images, a tag with a history, and resources. Return their names by parameter."""
    with node.client() as client:
        manifests = [push_image(client, tag, repository) for repository in ("team/app", "app") for tag in ("v1", "v2")]
        client.delete("/v2/team/app/manifests/v2").raise_for_status()
        layer = push_blob(client, b"a layer")
    node.apply(
        RULE,
        document("ReplicationRule", "prefetch", {"mode": "prefetch", "repositories": ["**"]}),
        document("ClusterSettings", "default"),
    )
    return {
        "repository": ["team/app", "app"],
        "tag": ["v1", "v2"],
        "reference": ["v1", digest_of(manifests[1])],
        "digest": [layer],
        "kind": [kind.name for kind in KINDS],
        "name": ["all", "default"],
    }


def send_valid_examples(url: str) -> None:
    """Send a valid request to each operation that must succeed. Generated requests are valid only by chance."""
    schema = schemathesis.openapi.from_url(url)
    valid_examples: dict[str, dict[str, Any]] = {
        "list_tags": {"path_parameters": {"repository": "app"}},
        "get_image": {"path_parameters": {"repository": "app", "reference": "v1"}},
        "apply_resources": {"body": {"resources": [RULE]}},
    }
    for name, example in valid_examples.items():
        response = schema.find_operation_by_id(name).Case(**example).call_and_validate()
        assert response.status_code == 200, (name, response.text)


@pytest.mark.slow
@pytest.mark.timeout(600)  # A run with a fresh seed has four times as many examples.
def test_schemathesis_finds_no_server_error_or_undocumented_response(tmp_path: Path) -> None:
    with running_node(tmp_path / "node", gateways=1) as node:
        write_schemathesis_config(tmp_path, populate(node))
        command = [str(Path(sys.executable).with_name("schemathesis")), "run", "--no-color", "--no-shrink"]
        command += ["--mode=all", "--phases=examples,coverage,fuzzing", f"--max-examples={examples(10)}"]
        # A schema cannot express every rule, such as that a member must exist, so data that fits it may be rejected.
        command += ["--exclude-checks=positive_data_acceptance", "--suppress-health-check=all", "--request-timeout=30"]
        command += [f"--seed={SEED}"] if SEED else ["--generation-deterministic"]
        url = f"http://{node.address}{PREFIX}/openapi.json"
        send_valid_examples(url)  # This comes first, because generated requests can delete the images.
        result = subprocess.run([*command, url], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        assert node.stop() == 0  # This flushes the access log.
    statuses = {(record["route"], record["status"]) for record in node.events("request")}
    assert {route for route, _ in statuses} >= {f"api_{operation.name}" for operation in OPERATIONS}
    assert {("api_list_tags", 200), ("api_get_image", 200), ("api_apply_resources", 200)} <= statuses
    assert node.errors_logged() == 0, node.log_tail()


@dataclass
class ValidatingClient:
    """A client of one node's management API that validates each response against the document."""

    client: httpx.Client
    succeeded: set[str] = field(default_factory=set)

    def __call__(
        self, request: str, status: int, body: Any = None, until: Callable[[Any], object] = bool, **names: str
    ) -> Any:
        """Return the body of a response with this status. Retry on an unexpected 503 and while `until` is false."""
        method, target = request.split()
        operation = strict_document()["paths"][PREFIX + target.partition("?")[0]][method.lower()]

        def attempt() -> httpx.Response | None:
            response = self.client.request(method, target.format(**names), json=body)
            assert str(response.status_code) in operation["responses"], (request, response.status_code, response.text)
            schema = operation["responses"][str(response.status_code)]["content"][response.headers["content-type"]]
            validator = Draft202012Validator({**schema["schema"], "components": strict_document()["components"]})
            validator.validate(response.json())
            if response.status_code == 503 != status:
                return None
            assert response.status_code == status, response.text
            return response if until(response.json()) else None

        content = eventually(attempt).json()
        self.succeeded |= {operation["operationId"]} if status < 300 else set()
        return content


def states(content: Any) -> dict[str, str]:
    """Return the state of each member in a response."""
    return {each["member"]: each["state"] for each in content["members"]}


def all_ok(content: Any) -> bool:
    return states(content) == {"eu": "ok", "us": "ok"}


def check_cluster_operations(call: ValidatingClient) -> None:
    def has_one_leader(content: Any) -> bool:
        return all_ok(content) and sum(each["leases"]["leadership"] is not None for each in content["members"]) == 1

    assert call("GET /status", 200)["region"] == "us"
    assert call("GET /cluster/summary", 200)["has_quorum"]
    assert len(call("GET /cluster/version", 200)["members"]) == 2
    assert "reader" in call("GET /choices", 200)["roles"]
    assert call("GET /cluster/settings", 200)["unchecked_members"] == []
    assert call("GET /outbound", 200)["problems"] == []
    call("GET /replication", 200, until=lambda content: content["state"] == "ok")
    call("GET /replication/regions", 200, until=all_ok)
    call("GET /leases", 200, until=has_one_leader)
    for leader in ("eu", "us"):
        assert call("POST /cluster/leader", 200, {"member": leader}) == {"member": leader}
    call("POST /cluster/leader", 400, {"member": "zz"})
    call("POST /cluster/leader", 400, {})
    call("POST /cluster/leader", 415)


def check_image_operations(call: ValidatingClient, manifest: bytes, layer: str) -> None:
    content = call(f"GET {IMAGE}", 200, **APP)
    assert (content["digest"], content["blobs"]) == (digest_of(manifest), 2)
    call(f"GET {IMAGE}", 404, repository="team/app", reference="none")
    call(f"GET {IMAGE}", 400, repository="No", reference="v1")
    assert call(f"POST {IMAGE}", 202, {"members": None}, **APP)["members"][0]["member"] == "us"
    call(f"POST {IMAGE}", 400, {"members": ["zz"]}, **APP)
    call(f"POST {IMAGE}", 404, {}, repository="team/app", reference="none")
    call(f"POST {IMAGE}", 415, **APP)
    assert call(f"GET {BLOB}", 200, digest=layer)["size_bytes"] == 7
    call(f"GET {BLOB}", 404, digest=f"sha256:{'0' * 64}")
    call(f"GET {BLOB}", 400, digest="x")
    unused = call("GET /gc", 200)
    assert (unused["blobs"], unused["size_bytes"]) == (1, 7)
    for path in ("", "/{repository}/tags", "/{repository}/manifests", "/{repository}/tags/{tag}/history"):
        assert len(call(f"GET /repositories{path}", 200, **APP)["items"]) == 1
    assert call("GET /events", 200)["items"]
    rollback = {"repositories": "team/**", "tags": "*", "at": "2020-01-01T00:00:00Z", "dry_run": True}
    assert len(call("POST /rollbacks", 200, rollback)["changes"]) == 1
    call("POST /rollbacks", 409, rollback | {"plan": "outdated"})
    check_repository_operations(call)


def check_repository_operations(call: ValidatingClient) -> None:
    call("PUT /repository-descriptions/{repository}", 200, {"readme": "# App"}, **APP)
    call("POST /repository-renames/{repository}", 200, {"target": "team/api", "dry_run": True}, **APP)
    for change in ("deletions", "restores"):
        call(f"POST /tag-{change}", 200, {"tags": [{"repository": "team/app", "tag": "v1"}]})
    call("POST /repository-deletions/{repository}", 200, {}, **APP)
    restorable = call("GET /repository-deletions/{repository}", 200, **APP)
    assert restorable["deletions"]
    assert call("GET /deleted-repositories", 200)["items"]
    assert call("GET /repository-renames/{repository}", 200, **APP) == {"renamed_to": None}
    digest = restorable["tags"]["items"][0]["digest"]
    call("POST /image-restores/{repository}", 200, {"digest": digest, "dry_run": True}, **APP)
    call("POST /repository-restores/{repository}", 200, {}, **APP)
    assert call("GET /repository-descriptions/{repository}", 200, **APP)["readme"] == "# App"


def check_rule_operations(call: ValidatingClient) -> None:
    quota = {"kind": "Quota", "name": "team", "spec": {"max_tags": 1}}
    call("POST /apply", 200, {"resources": [quota]})
    assert call("GET /quotas", 200)["items"][0]["tags"] == 1
    assert call("GET /usage", 200)["items"]
    for path in ("GET /usage/{project}", "GET /usage/{project}/pulls?by=image", "GET /usage/{project}/transfers"):
        assert call(path, 200, project="team")["period"]["gaps"]
    assert call("GET /repositories/{repository}/rules?tag=v1", 200, **APP)["rules"]
    for target, status in (("team/app:v2", 409), ("team/app", 200)):
        call("POST /promotions", status, {"images": [{"source": "team/app:v1", "target": target}]})
    call("DELETE /resources/{kind}/{name}", 200, kind="Quota", name="team")


def check_retention_operations(call: ValidatingClient, layer: str) -> None:
    """Remove a second tag of the image, and restore it."""
    call("POST /promotions", 200, {"images": [{"source": "team/app:v1", "target": "team/app:old"}]})
    call("POST /promotions", 200, {"images": [{"source": "team/app:v1", "target": "team/app:older"}]})
    spec = {"repositories": ["team/**"], "tags": ["old*"], "keep_last": 1}
    call(f"PUT {RESOURCE}", 200, {"spec": spec}, kind="RetentionPolicy", name="old")
    run = call("POST /retention/runs", 200, {"plan": call("GET /retention/preview", 200)["plan"]})
    assert call("GET /retention/runs", 200)["items"] == [run]
    assert call("POST /retention/undo", 200, {"run": run["id"]})["tags"] == 1
    (pin,) = call("POST /pins", 200, {"images": [{"repository": "team/app", "reference": "v1"}]})["items"]
    assert call("GET /pins", 200)["items"] == [pin]
    call("DELETE /pins/{name}", 200, name=pin["name"])
    assert call("GET /gc/unknown", 200)["members"]
    assert call("DELETE /gc/unknown", 200)["members"]
    assert call("POST /purges", 200, {"digest": layer, "dry_run": True})["repositories"]
    call(f"DELETE {RESOURCE}", 200, kind="RetentionPolicy", name="old")
    for tag in ("old", "older"):
        call("DELETE /images/{repository}/manifests/{reference}", 200, repository="team/app", reference=tag)


def check_scan_operations(call: ValidatingClient, manifest: bytes) -> None:
    spec = {"repositories": ["team/**"], "blocked_digests": [digest_of(manifest)]}
    assert call("POST /admission-preview", 200, {"spec": spec})["items"][0]["tag"] == "v1"
    call("POST /image-blocks", 200, {"reference": digest_of(manifest), "reason": "broken"})
    assert call("POST /image-unblocks", 200, {"reference": digest_of(manifest)})["policies"]
    call("GET /admission-preview", 200)
    call("GET /admission-preview?name=missing", 404)
    assert call("GET /admissions/{repository}?reference=v1", 200, repository="team/app")["admitted"]
    call("GET /tag-details/{repository}", 200, repository="team/app")
    call("GET /verdicts/{repository}?digests=" + digest_of(manifest), 200, repository="team/app")
    call("GET /security-totals", 200)
    call("GET /projects/{project}/totals", 200, project="team")
    call("GET /cluster/traffic", 200)
    call("GET /images/{repository}/documents/{reference}", 200, repository="team/app", reference="v1")
    call("GET /pull-counts/{repository}?digests=" + digest_of(manifest), 200, repository="team/app")
    assert call("GET /search/digests?digest=" + digest_of(manifest)[:19], 200)["items"]
    call("GET /consumers?digest=" + digest_of(manifest), 200)
    call("GET /packages/{repository}?reference=v1", 200, repository="team/app")
    call("GET /comparisons/{repository}?reference=v1&old_reference=v1", 200, repository="team/app")
    call("GET /image-reports/{repository}?reference=v1", 200, repository="team/app")
    call("GET /pull-checks/{repository}?reference=v1", 200, repository="team/app")
    call("GET /scans/{repository}?reference=missing", 404, repository="team/app")
    call("POST /scans/{repository}", 200, {"reference": "v1"}, repository="team/app")
    call("GET /scans/{repository}?reference=v1", 200, repository="team/app", until=lambda each: not each["in_progress"])
    assert not call("GET /search/contents?package=missing", 200)["items"]
    call("GET /cluster/scanners", 200)
    call("GET /external-scanners", 200)
    call("POST /pull-times/{repository}", 200, {"pulls": [{"digest": f"sha256:{'0' * 64}"}]}, repository="team/app")


def check_advisory_operations(call: ValidatingClient) -> None:
    assert call("POST /advisories/setup", 200, {"dry_run": True})["items"][0]["action"] == "created"
    part = call("POST /advisories/parts", 200, {"content": "YQ=="})["digest"]
    feed = {"origin": "all.zip", "parts": [part], "records": {"PyPI": 1}}
    (name,) = call("POST /advisories/feeds", 200, {"feeds": [feed]})["items"]
    assert call("GET /advisories", 200)["feeds"][0]["name"] == name
    call("DELETE /advisories/feeds/{name}", 200, name=name)
    call("DELETE /advisories/feeds/{name}", 404, name=name)


def check_mirror_operations(call: ValidatingClient) -> None:
    spec = {"url": "http://127.0.0.1:9", "repositories": ["**"], "paused": True}
    call(f"PUT {RESOURCE}", 200, {"spec": spec}, kind="Mirror", name="cloud")
    assert call("GET /mirrors", 200)["items"][0]["state"] == "paused"
    mirror = call("GET /mirrors", 200)["items"][0]["name"]
    assert call("GET /mirrors/{name}/conflicts", 200, name=mirror)["items"] == []
    assert call("DELETE /outbound-pause", 200) == {"backup": ""}


def check_webhook_operations(call: ValidatingClient) -> None:
    call(f"PUT {RESOURCE}", 200, {"spec": {"url": "http://127.0.0.1:9/", "paused": True}}, kind="Webhook", name="hook")
    assert call("GET /webhooks", 200)["items"][0]["state"] == "paused"
    assert call("POST /webhooks/{name}/test", 200, {}, name="hook")["error"]
    assert len(call("GET /webhooks/{name}/deliveries", 200, name="hook")["items"]) == 1
    assert call("POST /webhooks/{name}/replay", 200, {"after": "0"}, name="hook")["pending"]
    call(f"DELETE {RESOURCE}", 200, kind="Webhook", name="hook")
    call("GET /webhooks/{name}/deliveries", 404, name="hook")


def check_project_operations(call: ValidatingClient) -> None:
    project = "/projects/{project}"
    call("POST /apply", 200, {"resources": [document("User", "bob"), document("User", "carol")]})
    for status in (200, 409):
        call("POST /projects", status, {"name": "pay", "maintainers": ["user:carol"]})
    call(f"PUT {project}", 200, {"description": "Payments"}, project="pay")
    call(f"PUT {project}/members", 200, {"subject": "user:bob", "role": "reader"}, project="pay")
    call(f"DELETE {project}/members?subject=user:carol", 200, project="pay")
    assert call("GET /projects", 200)["items"][0]["description"] == "Payments"
    assert call(f"GET {project}", 200, project="pay")["members"][0]["subject"] == "user:bob"
    for status in (200, 404):
        call(f"DELETE {project}", status, project="pay")


def check_upstream_operations(call: ValidatingClient) -> None:
    call(f"PUT {RESOURCE}", 200, {"spec": {"url": "http://127.0.0.1:9", "prefix": "up"}}, kind="Upstream", name="up")
    assert call("GET /upstreams", 200)["items"][0]["state"] == "failing"
    call(f"DELETE {RESOURCE}", 200, kind="Upstream", name="up")


def check_catalog_operations(call: ValidatingClient, manifest: bytes) -> None:
    """Find and describe the image, and then delete its tag."""
    image, repository = "/images/{repository}/manifests/{reference}", "/repositories/{repository}"
    locations = f"{repository}/locations?digests={digest_of(manifest)}"
    for path in ("/search/repositories", "/search/tags?text=v1", f"{repository}/images", locations):
        assert len(call(f"GET {path}", 200, **APP)["items"]) == 1
    assert call("GET /events/recent", 200)["items"]
    assert not call("GET /anomalies", 200)["items"]
    assert call(f"GET {image}", 200, **APP)["summary"]["digest"] == digest_of(manifest)
    call(f"DELETE {image}?digest=sha256:{'0' * 64}", 409, **APP)
    call(f"DELETE {image}", 200, **APP)
    call(f"GET {image}", 404, **APP)


def check_policy_operations(call: ValidatingClient) -> None:
    policy = {"rules": [{"name": "all", **RULE["spec"]}]}
    assert call("GET /replication/policy", 200)["version"] == 0
    assert all_ok(call("POST /replication/policy/plan", 200, {"policy": policy}))
    call("POST /replication/policy/plan", 400, {"policy": {"rules": 1}})
    call("POST /replication/policy/plan", 415)
    version = call("POST /apply", 200, {"resources": [RULE]})["changes"][0]["after"]["version"]
    content = call("GET /replication/policy", 200)
    assert (content["policy"], content["version"], content["unknown_regions"]) == (policy, version, ["sa"])
    call("POST /apply", 409, {"resources": [RULE | {"version": 0}]})
    call("POST /apply", 400, {"resources": [RULE, RULE]})
    call("POST /apply", 413, {"resources": [RULE] * 30_000})
    call("POST /apply", 415)
    name: dict[str, Any] = {"kind": "ClusterSettings", "name": "default"}
    call(f"PUT {RESOURCE}", 200, {"spec": {"default_copies": None}}, **name)
    for request in ("GET /kinds", "GET /resources", "GET /resources/{kind}", f"GET {RESOURCE}", f"DELETE {RESOURCE}"):
        call(request, 200, **name)
    call(f"GET {RESOURCE}", 404, **name)

    def is_replicated(content: Any) -> bool:
        regions = {(each["region"], each["role"], each["state"]) for each in content["regions"]}
        return regions >= {("eu", "required", "complete"), ("sa", "required", "absent")}

    explain = "GET /replication/policy/images/{repository}/manifests/{reference}"
    call(explain, 200, until=is_replicated, **APP)
    call(explain, 404, repository="team/app", reference="none")
    call(explain, 400, repository="No", reference="v1")


def check_audit_operations(call: ValidatingClient) -> None:
    checkpoint = call("POST /audit/checkpoints", 200, {})
    assert call("GET /audit/checkpoints", 200)["checkpoints"] == [checkpoint]
    assert call("GET /audit/chain?member=eu", 200)["items"]
    assert call("GET /audit/records?types=tag.set", 200)["items"]


def check_region_operations(call: ValidatingClient) -> None:
    drain = "/regions/{region}/drain"
    call("GET /regions", 200, until=lambda content: all(each["members"][0]["healthy"] for each in content["regions"]))
    assert call(f"POST {drain}", 200, {"seconds": 600}, region="eu")["drained"]
    call(f"POST {drain}", 409, {}, region="us")
    call(f"GET {drain}", 404, region="zz")
    assert not call(f"GET {drain}", 200, region="eu")["safe_to_stop"]
    assert not call(f"DELETE {drain}", 200, region="eu")["drained"]

    warming = "/regions/{region}/warming"
    call(f"POST {warming}/preview", 200, {"like": "eu"}, region="us")
    call(f"POST {warming}", 404, {"like": "zz"}, region="us")
    call(f"POST {warming}", 202, {"like": "eu"}, region="us")
    call(f"GET {warming}", 200, region="us")
    assert call(f"DELETE {warming}", 200, region="us")["state"] != "running"
    assert call("GET /warmings", 200)["regions"] == ["eu", "us"]


def check_migration_operations(call: ValidatingClient) -> None:
    path, is_raft = "/cluster/migration", ENGINE == "raft"
    assert call(f"GET {path}", 200)["phase"] == ("none" if is_raft else "done")
    call(f"PUT {path}", 400, {"endpoints": ["http://127.0.0.1:0"]})
    assert call(f"PUT {path}", 200, {"endpoints": ["http://127.0.0.1:1"]} if is_raft else {})["members"]
    call(f"PUT {path}", 409, {"endpoints": ["http://127.0.0.1:2"]})
    call(f"DELETE {path}", 200 if is_raft else 409)


def check_fault_operations(call: ValidatingClient) -> None:
    fault = "/regions/{region}/fault"
    call("GET /regions", 200, until=lambda content: all(each["members"][0]["healthy"] for each in content["regions"]))
    call(f"POST {fault}", 200, {"faults": ["refuse-clients"], "seconds": 600}, region="eu")
    call(f"POST {fault}", 409 if ENGINE == "raft" else 200, {"faults": ["isolate"], "seconds": 600}, region="eu")
    assert call("GET /faults", 200)["faults"]
    call(f"DELETE {fault}", 404, region="zz")
    assert not call(f"DELETE {fault}", 200, region="eu")["faults"]
    call("PUT /drill-runs/{id}", 200, {"progress": drill_progress(report=drill_summary())}, id="0")
    assert [record["id"] for record in call("GET /drill-reports", 200)["items"]] == ["0"]

    call("GET /regions", 200, until=lambda content: all(each["members"][0]["healthy"] for each in content["regions"]))
    assert call("GET /drill-options", 200)["refusal"] == ""
    assert call("POST /drill-runs", 200, {"scenario": "store-outage", "dry_run": True})["steps"]
    call("PUT /drill-runs/{id}", 200, {"progress": drill_progress()}, id="1")
    call("POST /drill-runs", 409, {"scenario": "store-outage"})
    call("POST /drill-runs/{id}/stop", 200, {}, id="1")
    call("PUT /drill-runs/{id}", 200, {"progress": drill_progress(error="aborted")}, id="1")
    assert call("GET /drill-runs/{id}", 200, id="1")["state"] == "stopped"
    call("GET /drill-runs", 200)
    call("GET /drill-schedules", 200)
    assert "reports/1.json" in call("GET /drill-evidence", 200)["files"]
    call(
        "POST /apply",
        200,
        {"resources": [document("BackupSchedule", "daily", {"destination": "/b", "passphrase": "a"})]},
    )
    call("POST /backup-schedules/{name}/runs", 200, {}, name="daily")
    call("DELETE /resources/{kind}/{name}", 200, kind="BackupSchedule", name="daily")
    assert call("POST /backup-verifications", 200, {"backups": [{"id": "1", "cluster_id": "other"}]})["recorded"] == []


def check_membership_operations(call: ValidatingClient, pair: ProcessCluster) -> None:
    """Make eu a learner, and then kill and replace it."""
    for path in ("/cluster/status", "/cluster/blobs", "/cluster/exposed-keys", "/backup-schedules"):
        call(f"GET {path}", 200)
    index = call("POST /cluster/check", 200, {})["index"]
    call(f"GET /cluster/check?index={index}", 200, until=lambda content: content["result"] == "consistent")
    call("POST /cluster/tokens", 409, {})
    pair.store_ca()
    assert len(call("POST /cluster/tokens", 200, {"count": 2})["tokens"]) == 2
    first_token, _ = call("GET /cluster/tokens", 200)["items"]
    for status in (200, 404):
        call("DELETE /cluster/tokens/{id}", status, id=first_token["id"])
    call("POST /cluster/ca/rotation", 200, {})
    call("GET /cluster/ca", 200, until=lambda content: content["step"] == "done" and not content["waiting"])
    assert call(f"POST {MEMBER}", 200, {"role": "learner"}, member="eu")["voters"] == 1
    call(f"POST {MEMBER}", 400, {}, member="zz")
    call(f"POST {MEMBER}/removal", 409, {}, member="us")
    for method in ("GET", "DELETE"):
        assert not call(f"{method} {MEMBER}/removal", 200, member="eu")["leaving"]
    call("POST /cluster/replacements", 409, {"member": "eu"})
    pair["eu"].kill()
    call("POST /cluster/replacements", 200, {"member": "eu"})
    assert call(f"POST {MEMBER}/removal", 200, {"force": True}, member="eu")["removed"]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_every_operation_of_a_cluster_responds_as_documented(pair: ProcessCluster) -> None:
    with pair["eu"].client() as client:
        manifest = push_image(client, "v1")
        layer = push_blob(client, b"a layer")
    with pair["us"].api_client() as client:
        call = ValidatingClient(client)
        assert client.get("/openapi.json").json()["paths"] == strict_document()["paths"]
        check_cluster_operations(call)
        eventually(lambda: client.get(BLOB.format(digest=layer)).is_success)  # A lone blob reaches the log later.
        check_image_operations(call, manifest, layer)
        check_policy_operations(call)
        check_audit_operations(call)
        check_webhook_operations(call)
        check_project_operations(call)
        check_upstream_operations(call)
        check_mirror_operations(call)
        check_rule_operations(call)
        check_retention_operations(call, layer)
        check_scan_operations(call, manifest)
        check_catalog_operations(call, manifest)
        check_advisory_operations(call)
        check_region_operations(call)
        check_fault_operations(call)
        check_migration_operations(call)

        pair["eu"].kill()
        members = {each["member"]: each for each in call("GET /replication/regions", 200)["members"]}
        assert (members["eu"]["state"], members["eu"]["region"]) == ("unreachable", "eu")
        assert states(call("GET /leases", 200)) == {"eu": "unreachable", "us": "ok"}
        assert call("GET /cluster/version", 200)["members"][1]["max_cluster_version"] is None
        call("POST /cluster/leader", 503, {"member": "eu"})
        has_quorum = ENGINE == "etcd"  # The quorum is then etcd's, which the loss of a member does not affect.
        policy = call("GET /replication/policy", 200, until=lambda content: content["confirmed"] == has_quorum)
        assert policy["version"]
        call(
            "POST /apply",
            200 if has_quorum else 503,
            {"resources": [document("Group", "devs", {"members": ["user:corp/ada"]})]},
        )
        call(f"GET {IMAGE}", 200, repository="team/app", reference=digest_of(manifest))
        call(f"GET {BLOB}", 200, digest=layer)

        pair["eu"].start()
        wait_until_ready(*pair.nodes.values())
        check_membership_operations(call, pair)
        missing = {
            operation.name for operation in OPERATIONS if operation not in ACCESS.server_parts().operations
        } - call.succeeded
        assert missing == (set() if ENGINE == "raft" else {"abort_migration"})


def check_account_operations(call: ValidatingClient) -> None:
    """Act as the administrator alice."""
    assert call("GET /auth/identity", 200)["principal"] == "user:alice"
    assert call("GET /auth/permission?action=manage", 200)["allowed"]
    call("GET /auth/permission?action=pull&principal=robot:none", 404)
    call("POST /apply", 200, {"resources": [document("User", "bob"), document("Robot", "ci")]})
    call("PUT /users/{name}/password", 200, {"password": "a long password"}, name="bob")
    call("PUT /users/{name}/password", 400, {"password": "short"}, name="bob")
    assert [each["name"] for each in call("GET /users", 200)["items"]] == ["alice", "bob"]
    call("PUT /users", 200, {"user": "bob", "disabled": True})
    call("GET /key-warnings", 200)
    call("DELETE /users?user=bob", 200)
    key = call("POST /robots/{name}/keys", 200, {}, name="ci")
    assert len(call("GET /robots/{name}/keys", 200, name="ci")["items"]) == 1
    for status in (200, 404):
        call("DELETE /robots/{name}/keys/{id}", status, name="ci", id=key["id"])
    for status in (200, 409):
        call("POST /tokens", status, {"name": "laptop"})
    assert len(call("GET /tokens", 200)["items"]) == 1
    call("DELETE /tokens/{name}", 200, name="laptop")
    call("POST /auth/signing-keys", 200, {})
    call("POST /auth/logout", 200, {})


def test_every_access_control_operation_responds_as_documented(tmp_path: Path) -> None:
    settings = {**RBAC, "outbound.allowed_networks": ["127.0.0.1"]}
    with (
        running_issuer() as issuer,
        running_node(tmp_path, gateways=1, settings=settings) as node,
        node.client() as client,
    ):
        node.apply(
            document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID, "device_flow": True})
        )
        client.base_url = client.base_url.join(PREFIX)
        call, login = ValidatingClient(client), {"provider": "corp", "code_challenge": "c" * 43}
        call("GET /auth/identity", 401)
        assert call("GET /auth/providers", 200)["items"] == [{"name": "corp", "type": "oidc"}]
        call("POST /auth/authorizations", 200, login | {"redirect_uri": "http://127.0.0.1/", "state": "state"})
        call("POST /auth/devices", 200, login)
        client.auth = create_user(node, "alice", "reader")
        call("GET /users", 403)
        client.auth = create_user(node, "alice", "admin")
        check_account_operations(call)
    assert {operation.name for operation in ACCESS.server_parts().operations} <= call.succeeded
