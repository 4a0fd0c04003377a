"""Tests for `meridian apply`, `get`, `delete` and `export` against real nodes."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from chaos.harness.node import NodeProcess
from node.features.loaded import KINDS
from tests.support.cli import fails, meridian, succeeds
from tests.support.nodes import running_node
from tests.support.oci_client import push_image
from tests.support.security.signing import SigningKey

PUBLIC_KEY = SigningKey().public_pem
SPECS = {
    "ReplicationRule": {"repositories": ["team/**"], "regions": ["eu"], "tags": ["*", "1.0", "no", "2030-01-31"]},
    "ResidencyRule": {"repositories": ["hr/**"], "denied_regions": ["us"]},
    "BandwidthLimit": {"bytes_per_second": "25MB/s", "hours": [22, 6]},
    "DurabilityRule": {"repositories": ["prod/**"], "copies": 2, "wait_on_push": True},
    "ClusterSettings": {"default_copies": 1, "history": {"rollback_window": "30d"}, "scan": {"repositories": []}},
    "Project": {"description": "The default team", "public": True},
    "TagRule": {"repositories": ["prod/**"], "immutable": ["v*"]},
    "Quota": {"max_bytes": "10GB"},
    "RetentionPolicy": {"repositories": ["team/**"], "tags": ["ci-*"], "keep_last": 10},
    "Pin": {"repository": "team/app", "digest": f"sha256:{'0' * 64}", "expires": "2030-01-31T00:00:00Z"},
    "DrillSchedule": {"drill": "region-loss", "schedule": "0 3 29 2 *"},
    "BackupSchedule": {"destination": "/dev/null/backups", "keep": 3, "without_secrets": True},
    "ExternalScanner": {"url": "http://127.0.0.1:9", "registry_url": "http://127.0.0.1:9", "repositories": ["hr/**"]},
    "VulnerabilityException": {
        "repositories": ["team/**"],
        "vulnerabilities": ["CVE-2021-44228"],
        "owner": "shop",
        "reason": "The library is never loaded.",
        "expires": "2030-01-31T00:00:00Z",
    },
    "VexSource": {"repositories": ["team/**"], "signers": {"public_keys": [PUBLIC_KEY]}},
    "AdmissionPolicy": {
        "repositories": ["prod/**"],
        "require_signature": {"public_keys": [PUBLIC_KEY]},
        "vulnerabilities": {"deny_severity": "high"},
    },
    "AdvisorySource": {"url": "http://127.0.0.1:9/all.zip", "interval": "1h"},
    "Webhook": {"url": "https://ci.example.com/hook", "events": ["tag.*"], "paused": True},
    "Mirror": {"url": "https://registry.example.com", "repositories": ["team/**"], "paused": True},
    "Upstream": {"url": "https://registry.example.com", "prefix": "example"},
    "User": {"disabled": True},
    "Robot": {"expires": "2030-01-31T00:00:00Z", "repositories": ["team/**"]},
    "Group": {"members": ["user:default", "group:corp/devs"]},
    "Role": {"actions": ["pull", "push"]},
    "RoleBinding": {"subjects": ["group:default"], "role": "reader", "repositories": ["team/**"]},
    "RateLimit": {"requests_per_second": 0.5, "per": "address"},
    "OidcProvider": {"issuer": "https://sso.example.com", "client_id": "meridian"},
    "LdapProvider": {"url": "ldaps://ldap.example.com", "user_base_dn": "dc=example,dc=com"},
    "WorkloadIdentity": {"issuer": "https://ci.example.com", "audience": "meridian", "claims": {"sub": ["team/*"]}},
}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node"), gateways=1) as running:
        yield running


@pytest.fixture
def node(shared_node: NodeProcess) -> NodeProcess:
    """A node without resources."""
    shared_node.change_settings(default_copies=None, history=None, scan=None)
    for name in stored(shared_node):
        shared_node.api(f"/resources/{name}", method="DELETE").raise_for_status()
    return shared_node


def stored(node: NodeProcess) -> list[str]:
    return [f"{each['kind']}/{each['name']}" for each in node.api("/resources").json()["items"]]


def rule(name: str, pattern: str = "a") -> str:
    return f"---\nkind: ReplicationRule\nname: {name}\nspec:\n  mode: prefetch\n  repositories:\n  - {pattern}\n"


def apply(node: NodeProcess, text: str, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    (node.directory / "input.yaml").write_text(text)
    result = meridian("apply", "-f", "input.yaml", *arguments, cwd=node.directory)
    assert result.returncode == code, result
    return result


@pytest.mark.slow
def test_export_applied_to_an_empty_node_exports_the_same(node: NodeProcess, tmp_path: Path) -> None:
    assert {*SPECS} == {kind.name for kind in KINDS}, "add an example of the new kind"
    names = dict.fromkeys(SPECS, "default") | {"LdapProvider": "directory"}  # Providers need distinct names.
    node.apply(*({"kind": kind, "name": names[kind], "spec": spec} for kind, spec in SPECS.items()))
    node.apply(
        {"kind": "ReplicationRule", "name": "1e3", "owner": "team", "spec": {"mode": "prefetch", "repositories": ["a"]}}
    )
    exported = succeeds(node.directory, "export")
    documents = [*yaml.safe_load_all(exported)]
    assert {each["kind"]: each["spec"] for each in documents if each["name"] == names[each["kind"]]} == SPECS
    assert {key for each in documents for key in each} == {"kind", "name", "spec", "owner"}
    allowed = {"storage.backup_destinations": ["/dev/null/backups"]}  # Nothing can be written there.
    with running_node(tmp_path, gateways=1, settings=allowed) as empty:
        assert apply(empty, exported).stdout.splitlines() == [f"{name} created" for name in stored(node)]
        assert succeeds(empty.directory, "export") == exported
        again = apply(empty, succeeds(node.directory, "export", "-o", "json"))
        assert again.stdout.splitlines() == [f"{name} unchanged" for name in stored(node)]
    selected = json.loads(succeeds(node.directory, "export", "retentionpolicy", "residencyrules", "-o", "json"))
    assert [each["kind"] for each in selected] == ["ResidencyRule", "RetentionPolicy"]


def test_bad_documents_are_located_and_nothing_is_applied(node: NodeProcess) -> None:
    more = "kind: ReplicationRule\nname: c\nspec:\n  regions:\n  - ap\n  - Not valid\n  repositories: [a]\n"
    (node.directory / "more.yaml").write_text(more)
    result = apply(node, rule("good") + rule("bad") + "  repositorys: []\n", "-f", "more.yaml", code=1)
    assert result.stderr.splitlines() == [
        "input.yaml:15: spec.repositorys: ReplicationRule bad: unknown field; did you mean repositories?",
        "more.yaml:6: spec.regions[1]: ReplicationRule c: expected a value such as eu or us-east",
        "meridian: nothing was applied",
    ]
    assert apply(node, rule("good") + "---\na: b: c\n", code=1).stderr.startswith("input.yaml:9: invalid YAML: ")
    assert (result.stdout, stored(node)) == ("", [])


def test_prune_deletes_only_the_resources_of_its_owner(node: NodeProcess) -> None:
    for name, owner in (("kept", "a"), ("old", "a"), ("other", "b"), ("unowned", "")):
        node.apply(
            {
                "kind": "ReplicationRule",
                "name": name,
                "owner": owner,
                "spec": {"mode": "prefetch", "repositories": ["a"]},
            }
        )
    pruned = apply(node, rule("kept"), "--prune", "--owner", "a")
    assert pruned.stdout == "ReplicationRule/kept unchanged\nReplicationRule/old deleted\n"
    changes = json.loads(apply(node, rule("new"), "--prune", "--owner", "b", "--json").stdout)["changes"]
    assert [(each["name"], each["action"]) for each in changes] == [("new", "created"), ("other", "deleted")]
    assert stored(node) == ["ReplicationRule/kept", "ReplicationRule/new", "ReplicationRule/unowned"]


def test_edit_of_an_outdated_version_is_a_conflict(node: NodeProcess) -> None:
    apply(node, rule("edited", "first"))
    text = succeeds(node.directory, "get", "ReplicationRule", "edited", "-o", "yaml")
    version = yaml.safe_load(text)["version"]
    assert apply(node, text.replace("first", "second")).stdout == "ReplicationRule/edited updated\n"
    conflict = apply(node, text.replace("first", "third"), code=1).stderr
    assert conflict.startswith(f"input.yaml:7: version: ReplicationRule edited: expected version {version}, but ")
    assert "expected version" in fails(
        node.directory, 1, "delete", "ReplicationRule", "edited", "--version", str(version)
    )
    (current,) = json.loads(succeeds(node.directory, "get", "replicationrules", "--json"))
    assert current["spec"] == {"repositories": ["second"], "mode": "prefetch"}


def test_dry_run_shows_a_diff_and_warns_about_unpullable_images(node: NodeProcess) -> None:
    with node.client() as client:
        push_image(client, "v1")
    node.apply({"kind": "ResidencyRule", "name": "hr", "spec": {"repositories": ["hr/**"], "denied_regions": ["eu"]}})
    before = node.api("/resources").json()
    changed = "{kind: ResidencyRule, name: hr, spec: {repositories: [team/**], denied_regions: [eu]}}"
    result = apply(node, changed, "--dry-run")
    assert [line for line in result.stdout.splitlines() if line[0] not in " @"] == [
        "ResidencyRule/hr updated (dry run)",
        "--- current/ResidencyRule/hr",
        "+++ new/ResidencyRule/hr",
        "-  - hr/**",
        "+  - team/**",
        "effective spec, with defaults:",
        "block: residency rules would block 1 tag in at least one region",
    ]
    no_region, unpullable = result.stderr.splitlines()
    assert "leave no region for team/**" in no_region
    assert unpullable == "warning: images become unpullable in every region: 1 tag in team/app"
    assert "-name: hr\n" in succeeds(node.directory, "delete", "ResidencyRule", "hr", "--dry-run")
    assert node.api("/resources").json() == before


def test_resources_are_listed_and_deleted(node: NodeProcess) -> None:
    node.apply(
        {"kind": "ReplicationRule", "name": "a", "owner": "team", "spec": {"mode": "prefetch", "repositories": ["a"]}}
    )
    assert re.findall(r"(?m)^\w+", succeeds(node.directory, "get")) == ["KIND", *sorted(SPECS)]
    table = succeeds(node.directory, "get", "ReplicationRule")
    assert (table.splitlines()[1].split()[0], "mode: prefetch" in table) == ("a", True)
    assert succeeds(node.directory, "delete", "replicationrule/a") == "ReplicationRule/a deleted\n"
    assert fails(node.directory, 1, "get", "ReplicationRule/a").startswith("ReplicationRule a not found")
