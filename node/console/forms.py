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


def fields_of(schema: Mapping[str, Any], spec: Mapping[str, Any]) -> list[FormField]:
    """Return the fields of a kind with the values of a spec. A field without a control of its own is edited as JSON."""
    fields = []
    for name, outer in schema["properties"].items():
        variants = [each for each in outer.get("anyOf", [outer]) if each.get("type") != "null"]
        inner = {**outer, **(variants[0] if len(variants) == 1 else {})}
        if "x-unit" in outer:
            number, with_unit = variants
            inner = {**outer, **number, "examples": with_unit["examples"]}
        items = inner.get("items") or {}
        value = spec.get(name, inner.get("default"))
        control = _control(inner, items, value)
        fields.append(
            FormField(
                name=name,
                key=f"spec.{name}",
                control=control,
                text=_format(control, value),
                description=inner.get("description", ""),
                is_required=name in schema.get("required", ()),
                is_nullable=len(variants) < len(outer.get("anyOf", ())),
                choices=tuple(inner.get("enum", ())),
                examples=tuple(map(str, items.get("enum") or items.get("examples") or inner.get("examples", ()))),
                nested=tuple(_nested_fields(inner, schema.get("$defs", {}))),
            )
        )
    return fields


def spec_from(fields: list[FormField], form: Mapping[str, str], current: Mapping[str, Any]) -> dict[str, Any]:
    """Return the spec that a form describes. A field that was not edited keeps its value, and an empty one its default.

    Raises:
        Refusal: a field that needs a number or JSON has neither.
    """
    spec = dict(current)
    for field in fields:
        text = form.get(field.key, "")
        if field.control == "secret":
            spec |= {field.name: text} if text or form.get(f"clear.{field.name}") else {}
        elif text != field.text or (field.is_required and field.name not in spec):
            spec.pop(field.name, None)
            if field.control == "switch":
                spec[field.name] = bool(text)
            elif text.strip() or (field.control == "lines" and not field.is_nullable):
                spec[field.name] = _parse(field, text)
    return spec


def _nested_fields(schema: Mapping[str, Any], types: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, str]]:
    target = types.get((schema.get("items") or schema).get("$ref", "").rpartition("/")[2], {})
    for name, each in target.get("properties", {}).items() if path.count(".") < 2 else ():
        key = path + name + "[]" * (each.get("type") == "array")
        choices = ", ".join(map(str, each.get("enum", ())))
        yield key, each.get("description", "") + (choices and f" One of: {choices}.")
        yield from _nested_fields(each, types, f"{key}.")


def _control(schema: Mapping[str, Any], items: Mapping[str, Any], value: object) -> Control:
    if schema.get("writeOnly"):
        return "secret"
    if "x-unit" in schema:
        return "quantity"
    if _is_text(schema):
        is_long = schema.get("maxLength", 0) > 1024 or "\n" in _format("text", value)
        return "choice" if "enum" in schema else "long_text" if is_long else "text"
    if schema.get("type") == "array" and _is_text(items):
        return "lines"
    controls: dict[object, Control] = {"boolean": "switch", "integer": "number", "number": "number"}
    return controls.get(schema.get("type"), "json")


def _is_text(schema: Mapping[str, Any]) -> bool:
    return schema.get("type") == "string" or all(isinstance(each, str) for each in schema.get("enum", [None]))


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
