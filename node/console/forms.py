"""The form of a resource kind, derived from the JSON Schema of its spec. The API validates the result."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from consensus.errors import DECODE_ERRORS
from node.console.client import Refusal
from node.schemas.api import ErrorDetail

Control = Literal["text", "long_text", "number", "quantity", "choice", "switch", "lines", "secret", "json"]


@dataclass(frozen=True, slots=True)
class FormField:
    """A field of a spec. `key` is its name in the form and in errors, and `text` is its current or default value."""

    name: str
    key: str
    control: Control
    text: str
    description: str
    is_required: bool
    is_nullable: bool
    choices: tuple[str, ...]
    examples: tuple[str, ...]
    nested: tuple[tuple[str, str], ...]  # The path and the description of each field inside it.
    suggestions: tuple[str, ...] = ()  # The values that a text field offers. It accepts others too.


def fields_of(schema: Mapping[str, Any], spec: Mapping[str, Any]) -> list[FormField]:
    """Return the fields of a kind with the values of a spec. A field without a control of its own is edited as JSON."""
    return [_field(name, schema, spec) for name in schema["properties"]]


def _field(name: str, kind_schema: Mapping[str, Any], spec: Mapping[str, Any]) -> FormField:
    schema = kind_schema["properties"][name]
    variants = schema.get("anyOf", [])
    non_null = [variant for variant in variants if variant.get("type") != "null"]
    if "x-unit" in schema:
        number, with_unit = non_null
        schema = {**schema, **number, "examples": with_unit["examples"]}
    elif len(non_null) == 1:
        schema = {**schema, **non_null[0]}

    items = schema.get("items") or {}
    value = spec.get(name, schema.get("default"))
    control = _control(schema, items, value)
    examples = items.get("enum") or items.get("examples") or schema.get("examples", ())
    return FormField(
        name=name,
        key=f"spec.{name}",
        control=control,
        text=_format(control, value),
        description=schema.get("description", ""),
        is_required=name in kind_schema.get("required", ()),
        is_nullable=len(non_null) < len(variants),
        choices=tuple(schema.get("enum", ())),
        examples=tuple(map(str, examples)),
        nested=tuple(_nested_fields(schema, kind_schema.get("$defs", {}))),
    )


def spec_from(fields: list[FormField], form: Mapping[str, str], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return the spec that a form describes. A field that was not edited keeps its value, and an empty one its default.

    Raises:
        Refusal: a field that needs a number or JSON has neither.
    """
    spec = dict(current)
    for field in fields:
        text = form.get(field.key, "")
        if field.control == "secret":
            if text or form.get(f"clear.{field.name}"):
                spec[field.name] = text
        elif text != field.text or (field.is_required and field.name not in spec):
            spec.pop(field.name, None)
            if field.control == "switch":
                spec[field.name] = bool(text)
            elif text.strip() or (field.control == "lines" and not field.is_nullable):
                spec[field.name] = _parse(field, text)
    return spec


def _nested_fields(schema: Mapping[str, Any], types: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and the description of each field inside a field, down to two levels."""
    if path.count(".") >= 2:
        return

    reference = (schema.get("items") or schema).get("$ref", "")
    definition = types.get(reference.rpartition("/")[2], {})
    for name, field in definition.get("properties", {}).items():
        key = f"{path}{name}[]" if field.get("type") == "array" else path + name
        description = field.get("description", "")
        if choices := ", ".join(map(str, field.get("enum", ()))):
            description += f" One of: {choices}."
        yield key, description
        yield from _nested_fields(field, types, f"{key}.")


def _control(schema: Mapping[str, Any], items: Mapping[str, Any], value: object) -> Control:
    if schema.get("writeOnly"):
        return "secret"
    if "x-unit" in schema:
        return "quantity"
    if _is_text(schema):
        if "enum" in schema:
            return "choice"
        is_long = schema.get("maxLength", 0) > 1024 or "\n" in _format("text", value)
        return "long_text" if is_long else "text"
    if schema.get("type") == "array" and _is_text(items):
        return "lines"
    controls: dict[object, Control] = {"boolean": "switch", "integer": "number", "number": "number"}
    return controls.get(schema.get("type"), "json")


def _is_text(schema: Mapping[str, Any]) -> bool:
    return schema.get("type") == "string" or all(isinstance(choice, str) for choice in schema.get("enum", [None]))


def _format(control: Control, value: Any) -> str:
    if value is None or control == "secret":
        return ""
    if control == "json":
        return msgspec.json.format(msgspec.json.encode(value)).decode()
    if control == "switch":
        return "on" if value else ""
    return "\n".join(value) if control == "lines" else str(value).replace("\r\n", "\n").replace("\r", "\n")


def _parse(field: FormField, text: str) -> Any:
    if field.control == "lines":
        return [line.strip() for line in text.splitlines() if line.strip()]
    if field.control == "quantity":  # The API parses it, with or without a unit.
        return text.strip()
    if field.control not in ("number", "json"):
        return text
    try:  # PEM text may be pasted into a string with its line breaks.
        return msgspec.json.decode(re.sub(r'"-----BEGIN [^"]*', lambda pem: pem[0].replace("\n", "\\n"), text))
    except DECODE_ERRORS as error:
        message = "expected a number" if field.control == "number" else f"expected JSON: {error}"
        raise Refusal(400, ErrorDetail("INVALID", message, field.key)) from error
