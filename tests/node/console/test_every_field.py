"""No form drops or changes a field. The specs are generated from the schemas, so a new field is covered too."""

from __future__ import annotations

import json
from collections.abc import Iterator
from importlib.metadata import files
from pathlib import Path
from typing import Any

import pytest

from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.version import MAX_CLUSTER_VERSION
from node.console.fields import fields_of
from node.console.forms import spec_from
from node.features.loaded import KINDS
from node.pki.ca import CertificateAuthority
from node.resources.kinds import ResourceKind
from tests.support.console.client import Browser, values_of
from tests.support.management import Json, document, managed_node
from tests.support.security.signing import SigningKey

pytestmark = pytest.mark.e2e

URL = "https://id.example"
SECRET = "/the-stored-secret-value"
CERTIFICATE = CertificateAuthority.create().issue("eu", 1).ca.decode()
VALUES: Json = {  # For the fields that accept less than their schemas say. The key is FIELD or TYPE.FIELD.
    **dict.fromkeys(("url", "issuer", "jwks_url", "registry_url"), URL),
    **dict.fromkeys(("ca_certificate", "certificate"), CERTIFICATE),
    "LdapProvider.url": "ldaps://id.example",
    **{name: ["10.1.0.0/16"] for name in ("allowed_networks", "local_password_networks")},
    "destination": "/backups",
    "digest": f"sha256:{'0' * 64}",
    "document": json.dumps({"@context": "https://openvex.dev/ns/v0.2.0", "statements": []}, indent=2),
    "ecr_region": "eu-west-1",
    "events": ["tag.*", "manifest.pushed"],
    "DrillSchedule.schedule": "0 3 * * 2",
    "nameserver": "ns.example:53",
    "subnets": {"eu": "10.1.0.0/16"},
    "time_zone": "Europe/Berlin",
    "expires": "2099-01-01T10:20:30Z",
    "expression": "true",
    "copies": 2,
    "gc_grace": "3600.5s",
    "hours": [22, 0],
    "jwks": json.dumps({"keys": [{"kty": "EC"}]}),
    "min_regions": 2,
    "public_keys": [SigningKey().public_pem, SigningKey().public_pem],
    "role": "reader",
    "slo": 0.99,
    "strip_prefix": "team",
    "subject": "O=Acme,CN=ci",
    "trusted_root": next(file.read_text() for file in files("sigstore") or () if file.name == "trusted_root.json"),
    "user_filter": "(uid=*)",
}
EXCLUSIVE = {  # A spec can have the fields of only one of these sets.
    "ReplicationRule": [{"mode"}, {"tags", "types", "platforms", "min_regions", "priority", "deadline", "slo"}],
    "ResidencyRule": [{"allowed_regions"}, {"denied_regions"}],
    "WorkloadIdentity": [{"jwks"}, {"jwks_url"}],
    "TagRule": [{"allow_move"}, {"allow_delete"}],
    "Mirror": [{"token"}, {"username", "password", "ecr_region"}],
    "Upstream": [{"token"}, {"username", "password", "ecr_region"}],
}


def sample(schema: Json, types: Json) -> Any:
    """Return a value that differs from the default, with every nested field."""
    schema = {**schema.get("anyOf", [{}])[0], **schema}
    if "$ref" in schema:
        schema = types[schema["$ref"].rpartition("/")[2]]

    if "properties" in schema:
        return {
            name: VALUES.get(f"{schema['title']}.{name}") or VALUES.get(name) or sample(field, types)
            for name, field in schema["properties"].items()
        }
    if "additionalProperties" in schema:
        return {name: sample(schema["additionalProperties"], types) for name in ("sub", "/outer/inner")}
    if "items" in schema:
        examples = schema["items"].get("examples") or schema["items"].get("enum")
        return examples[::-1] if examples else [sample(schema["items"], types)] * 2
    return scalar_sample(schema)


def scalar_sample(schema: Json) -> Any:
    default = schema.get("default")
    if "x-unit" in schema:
        return schema.get("x-maximum", schema["examples"][0])
    if "enum" in schema:
        return next(choice for choice in schema["enum"] if choice != default)
    if schema["type"] == "boolean":
        return not default
    if schema["type"] in ("integer", "number"):
        return 2 * default if default else min(schema.get("minimum", 0) + 86_401, schema.get("maximum", 10**9))
    return SECRET if schema.get("writeOnly") else schema.get("examples", ["text"])[0]


def full_specs(kind: ResourceKind[Any]) -> Iterator[Json]:
    spec = sample(kind.schema, kind.schema.get("$defs", {}))
    alternatives = EXCLUSIVE.get(kind.name, [set()])
    for chosen in alternatives:
        omitted = set[str]().union(*alternatives) - chosen
        yield {name: value for name, value in spec.items() if name not in omitted}


async def test_a_fully_populated_resource_of_every_kind_survives_its_form(data_dir: Path) -> None:
    cases = [(kind, spec) for kind in KINDS for spec in full_specs(kind)]
    async with managed_node(data_dir) as api:
        await api.services.proposer.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
        await api.apply(document("User", "alice"), document("Robot", "ci"))  # The examples of subjects name these.
        await api.apply(document("WorkloadIdentity", "ci", {"issuer": "https://ci.example"}))
        browser = Browser(api, "http://localhost")
        for kind, spec in cases:
            path = f"/resources/{kind.name}/default"
            await api.apply(document(kind.name, "default", spec))
            before = await api.get(path)
            assert before["spec"].keys() == spec.keys() - kind.secret_fields

            editor = await browser.get(f"/ui/settings/{kind.name}/resources/default")
            preview = await browser.submit(editor, "Preview")
            assert "Write it as JSON" not in editor.text
            assert SECRET not in editor.text + preview.text
            assert (await browser.submit(preview, "Preview", apply="yes")).status_code == 303, kind.name
            assert await api.get(path) == before

            # Without the stored spec, every value must come from the inputs.
            form = {name: text.replace("\r\n", "\n") for name, text in values_of(editor, "Preview").items()}
            rebuilt = spec_from(fields_of(kind.schema), form, {})
            await api.apply(document(kind.name, "default", rebuilt))
            assert await api.get(path) == before

            if not kind.singleton:
                (await api.client.delete(path)).raise_for_status()
