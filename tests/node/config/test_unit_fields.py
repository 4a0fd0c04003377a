"""Every duration and size takes units: in resources, the configuration, drills and lab topologies."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from chaos.drills.spec import load_drill, with_overrides
from chaos.lab.topology import parse_topology
from consensus.version import MAX_CLUSTER_VERSION
from node.api.management.openapi import openapi_document
from node.config.loader import ConfigError, key_types, load, section_types
from node.config.schema import Config
from node.config.unit_fields import format_spec, parse_spec, unit_of
from node.errors import InvalidRequest
from node.features.loaded import KINDS
from node.resources.kinds import schema_of
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from node.units import exact_duration, exact_size, parse_duration, parse_size

SYMBOLS = {"seconds": "s", "ms": "ms", "bytes": "B", "bytes_per_second": "B/s"}
NAMES_A_UNIT = re.compile(r"\b(bytes|(milli)?seconds|minutes|hours|days|timeout|interval|ttl|age)\b")

FieldPath = tuple[str | int, ...]


def numeric_fields(schema: Any, types: Any, path: FieldPath = ()) -> Iterator[tuple[FieldPath, Any]]:
    """Yield the path and the schema of every number in a JSON Schema, at any depth."""
    for variant in schema.get("anyOf", [schema]):
        if variant.get("type") in ("integer", "number") or "x-unit" in schema:
            yield path, schema
        if "$ref" in variant:
            yield from numeric_fields(types[variant["$ref"].rpartition("/")[2]], types, path)
        if variant.get("items"):
            yield from numeric_fields(variant["items"], types, (*path, 0))
        if variant.get("additionalProperties"):
            yield from numeric_fields(variant["additionalProperties"], types, (*path, "key"))
        for name, field in variant.get("properties", {}).items():
            yield from numeric_fields(field, types, (*path, name))


def document_with(path: FieldPath, value: object) -> Any:
    for step in reversed(path):
        value = [value] if step == 0 else {step: value}
    return value


def stored_spec(kind_name: str, **spec: object) -> dict[str, Any]:
    if kind_name != "Quota":
        spec["repositories"] = ["**"]
    document = ResourceDocument(kind=kind_name, name="default", spec=spec)
    return validate(document, {kind.name: kind for kind in KINDS}, MAX_CLUSTER_VERSION)


def test_every_duration_and_size_has_a_name_that_gives_its_unit() -> None:
    for schema in (schema_of(Config), *(schema_of(kind.spec_type) for kind in KINDS)):
        for path, _ in numeric_fields(schema, schema.get("$defs")):
            name = str(path[-1])
            assert unit_of(name) or not NAMES_A_UNIT.search(name.replace("_", " ")), path


def test_every_kind_takes_and_shows_the_units_that_its_schemas_publish() -> None:
    components = openapi_document([], KINDS)["components"]["schemas"]
    checked = 0
    for kind in KINDS:
        published = dict(numeric_fields(components[f"spec.{kind.spec_type.__name__}"], components))
        assert "_seconds" not in str(kind.schema)
        for path, field in numeric_fields(kind.schema, kind.schema.get("$defs")):
            assert published[path] == field
            if "x-unit" in field:
                text = field["anyOf"][0]["x-minimum"]
                assert re.search(field["anyOf"][0]["pattern"], text)
                spec = document_with(path, text)
                stored = parse_spec(spec, kind.spec_type)
                assert stored != spec
                assert format_spec(stored, kind.spec_type) == spec
                checked += 1
    assert checked > 20


@pytest.mark.parametrize("text", ["0s", "0.00001s", "3600.5s", "100s", "90m", "36h", "14d"])
def test_duration_is_shown_without_loss(text: str) -> None:
    assert exact_duration(parse_duration(text)) == text


@pytest.mark.parametrize("text", ["0B", "1500B", "1536MiB", "10GiB", "10GB", f"{2**62 - 1}B"])
def test_size_is_shown_without_loss(text: str) -> None:
    assert exact_size(parse_size(text)) == text


def test_every_configuration_key_takes_units_in_the_file_and_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "meridian.toml"
    file.touch()
    defaults = load(file, {})
    lines = []
    variables = {}
    for section, section_type in section_types().items():
        for key in key_types(section_type):
            if unit := unit_of(key):
                text = f"{getattr(getattr(defaults, section), key)}{SYMBOLS[unit.suffix]}"
                lines.append(f'{section}.{key} = "{text}"')
                variables[f"MERIDIAN_{section}_{key}".upper()] = text

    assert len(lines) > 20
    assert load(file, variables) == defaults
    file.write_text("\n".join(lines))
    assert load(file, {}) == defaults


@pytest.mark.parametrize("text", ["2m", "120", "1.2e2"])
def test_variable_takes_a_unit_or_any_number(text: str) -> None:
    assert load(None, {"MERIDIAN_LIMITS_IDLE_SECONDS": text}).limits.idle_seconds == 120


@pytest.mark.parametrize("text", ["1m", "1MiB"])
def test_invalid_setting_is_reported_as_it_was_written(text: str) -> None:
    with pytest.raises(ConfigError, match=f"below 30, or a duration such as 90s, got '{text}'"):
        load(None, {"MERIDIAN_SUPERVISOR_DRAIN_SECONDS": text})


def test_stored_spec_has_only_numbers() -> None:
    with_unit = msgspec.json.encode(stored_spec("Quota", max_bytes="10GiB"))
    assert with_unit == msgspec.json.encode(stored_spec("Quota", max_bytes=10 * 2**30))


@pytest.mark.parametrize(
    ("kind", "field", "text", "message"),
    [
        ("Quota", "max_bytes", "5m", "expected a number or a size such as 64MiB, got '5m'"),
        ("Quota", "max_bytes", "x" * 51, f"got '{'x' * 50}...'"),
        ("Quota", "max_bytes", "99999999999PiB", "expected int <="),
        ("Quota", "max_bytes", "null", "got str"),
        ("Quota", "max_tags", "1kB", "got str"),
        ("RetentionPolicy", "keep_younger_than", 30, "expected a duration with a unit, such as 90s"),
        ("RetentionPolicy", "keep_younger_than", "30", "with a unit"),
        ("RetentionPolicy", "interval", None, "with a unit"),
        ("RetentionPolicy", "keep_younger_than", "0s", "at least 1s"),
        ("RetentionPolicy", "keep_younger_than", f"{10**19}w", "at most 36"),
        ("RetentionPolicy", "keep_younger_than_seconds", "30d", "the field keep_younger_than instead"),
        ("RetentionPolicy", "keep_younger_than", "500ms", "expected a whole number of seconds, got '500ms'"),
    ],
)
def test_invalid_value_names_its_field(kind: str, field: str, text: object, message: str) -> None:
    with pytest.raises(InvalidRequest) as raised:
        stored_spec(kind, **{field: text})
    [(reason, path)] = raised.value.problems
    assert message in reason
    assert path == f"spec.{field}"


def test_drill_takes_units(tmp_path: Path) -> None:
    file = tmp_path / "drill.yaml"
    file.write_text("{name: a, layer_bytes: 1KiB, faults: [{action: delay, seconds: 1m, delay_ms: 1.1s}]}")
    drill = with_overrides(load_drill(file), None, {"rpo_seconds": "2m", "failback_seconds": "null"})
    assert (drill.layer_bytes, drill.faults[0].seconds, drill.faults[0].delay_ms) == (1024, 60, 1100)
    assert (drill.objectives.rpo_seconds, drill.objectives.failback_seconds) == (120, None)


@pytest.mark.parametrize("text", ["0.04s", "40ms", "40"])
def test_topology_takes_units(text: str) -> None:
    start = 'regions = ["eu", "us"]\ndefault.delay_ms = '
    assert parse_topology(f'{start}"{text}"') == parse_topology(f"{start}40")
