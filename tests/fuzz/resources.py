"""The fuzz targets for resources: their specs, their YAML files and their forms in the console."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec
import yaml

from consensus.version import MAX_CLUSTER_VERSION
from node.config.unit_fields import format_spec, parse_spec
from node.console.client import Refusal
from node.console.fields import FormField, fields_of
from node.console.forms import form_from, spec_from, summarize
from node.errors import InvalidRequest
from node.features.content.resources.documents import _Reader
from node.features.content.resources.explain import EXAMPLES_FILE
from node.features.loaded import KINDS
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from tests.fuzz.json_edits import edited
from tests.support.security.signing import SigningKey

_KINDS = {kind.name: kind for kind in KINDS}


@cache
def example_specs() -> list[dict[str, Any]]:
    """Return the example of each kind as `{KIND: SPEC}`. The specs include the default values."""
    examples = [(kind, example["spec"]) for kind, example in yaml.safe_load(EXAMPLES_FILE.read_bytes()).items()]
    examples.append(
        (
            "AdmissionPolicy",
            {"repositories": ["a/**"], "require_signature": {"public_keys": [SigningKey().public_pem]}},
        )
    )
    return [{kind: _full_spec(spec, _KINDS[kind].spec_type)} for kind, spec in examples]


def _full_spec(spec: dict[str, Any], spec_type: type) -> dict[str, Any]:
    typed_spec: object = msgspec.convert(parse_spec(spec, spec_type), spec_type)
    return format_spec(_with_defaults(typed_spec), spec_type)


def _with_defaults(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.fields(value)
        return {field.encode_name: _with_defaults(getattr(value, field.name)) for field in fields}
    return [*map(_with_defaults, value)] if isinstance(value, tuple) else msgspec.to_builtins(value)


@cache
def example_forms() -> list[dict[str, Any]]:
    """Return the form of each example as `{KIND: FORM}`."""
    return [{kind: form_from(_fields(kind), spec) for kind, spec in example.items()} for example in example_specs()]


@cache
def _fields(kind: str) -> list[FormField]:
    return fields_of(_KINDS[kind].schema)


def _validate(kind: str, spec: dict[str, Any]) -> dict[str, Any]:
    return validate(ResourceDocument(kind=kind, name="default", spec=spec), _KINDS, MAX_CLUSTER_VERSION)


def _check_spec(kind: str, spec: dict[str, Any]) -> None:
    try:
        stored = _validate(kind, spec)
    except InvalidRequest:
        return
    msgspec.json.decode(msgspec.json.encode(stored), type=_KINDS[kind].spec_type)
    shown = format_spec(stored, _KINDS[kind].spec_type)
    assert _validate(kind, shown) == stored

    fields = _fields(kind)
    summarize(fields, shown)
    submitted = spec_from(fields, form_from(fields, shown), shown)
    assert _validate(kind, submitted) == stored


def fuzz_spec(data: bytes) -> None:
    """Check that an accepted spec can be read back, and that applying it again or saving its form changes nothing."""
    ((kind, spec),) = edited(example_specs(), data).items()
    if isinstance(spec, dict):
        _check_spec(kind, spec)


def fuzz_form(data: bytes) -> None:
    """Check that a form is refused, or gives a spec that passes the checks of `fuzz_spec`."""
    ((kind, form),) = edited(example_forms(), data).items()
    spec = None
    if isinstance(form, dict):
        with suppress(Refusal):
            spec = spec_from(_fields(kind), {name: str(value) for name, value in form.items()}, {})
    if spec is not None:
        _check_spec(kind, spec)


def fuzz_documents(data: bytes) -> None:
    """Check that errors are single lines with a location, and that a document means the same when written as JSON."""
    reader = _Reader()
    reader.read("file", data)
    assert all(error.startswith("file:") and "\n" not in error for error in reader.errors)
    for document in reader.documents:
        again = _Reader()
        again.read("file", json.dumps(msgspec.to_builtins(document.resource)).encode())
        assert [copy.resource for copy in again.documents] == [document.resource], again.errors


def document_seeds() -> Iterator[bytes]:
    """Yield each feature of YAML within a spec."""
    values = (
        "1",
        "1.5e+3",
        "0x1f",
        "~",
        "yes",
        "2030-01-01",
        "'a'",
        '"\\u00e9"',
        "!!int 1",
        "|\n   a",
        "[&x {b: 1}, {<<: *x}]",
    )
    return (f"---\nkind: Quota\nname: a\nspec:\n  a: {value}\n".encode() for value in values)
