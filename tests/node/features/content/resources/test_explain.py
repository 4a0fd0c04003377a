"""`meridian explain`, which runs without a server."""

import json
from typing import Any

import msgspec
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from consensus.version import MAX_CLUSTER_VERSION
from node.cli.main import cli
from node.features.loaded import KINDS
from node.resources.kinds import ResourceKind
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument


def explain(*arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(cli, ["explain", *arguments], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.e2e
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_every_field_is_described_and_the_example_is_valid(kind: ResourceKind[Any]) -> None:
    described = json.loads(explain(kind.name, "--json"))
    assert described["example"], "add one to examples.yaml"
    validate(msgspec.convert(described["example"], ResourceDocument), {kind.name: kind}, MAX_CLUSTER_VERSION)

    text = explain(kind.name.lower())
    pending = described["fields"]
    while pending:
        field = pending.pop()
        assert field["description"], field["name"]
        assert f"{field['name']} <" in text
        pending += field["fields"]


def test_nested_fields_have_defaults_units_and_choices() -> None:
    text = explain("AdmissionPolicy.spec.vulnerabilities")
    assert 'deny_severity <string> (default: "critical")' in text
    assert "Accepts `allow` or `deny`." in text
    assert 'grace_period <duration> (default: "0s")' in text
    assert "issuer <string> (required)" in explain("AdmissionPolicy.require_signature.keyless.issuer")


def test_mistakes_get_suggestions() -> None:
    assert "ResidencyRule" in explain()
    assert "did you mean ResidencyRule?" in explain("Residency", code=2)
    assert "did you mean allowed_regions?" in explain("ResidencyRule.allow_regions", code=2)


@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("resi", ["ResidencyRule"]),
        ("VexSource.signers.k", ["VexSource.signers.keyless"]),
        ("Unknown.", []),
    ],
)
def test_completion(start: str, expected: list[str]) -> None:
    completions = ShellComplete(cli, {}, "meridian", "").get_completions(["explain"], start)
    assert [completion.value for completion in completions] == expected
