"""Describes the fields of a kind from its JSON Schema, for `meridian explain` and the reference documentation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

JsonSchema = Mapping[str, Any]

_NOUNS = {"string": "a string", "integer": "an integer", "number": "a number", "boolean": "`true` or `false`"}
_QUANTITIES = {"seconds": "duration", "bytes": "size", "bytes_per_second": "rate"}  # By `x-unit`.
_BOUNDS = {"minimum": "at least", "exclusiveMinimum": "above", "maximum": "at most", "exclusiveMaximum": "below"}


class FieldHelp(msgspec.Struct, frozen=True, kw_only=True):
    """One field of a spec.

    Attributes:
        accepts: The accepted values with their limits, as a noun phrase.
        since: The cluster version that added the field, or 0 if the kind has always had it.
        fields: The fields of an object, or of each object in a list.
    """

    name: str
    type: str
    description: str
    accepts: str
    required: bool
    default: Any
    choices: list[Any]
    secret: bool
    since: int
    fields: list[FieldHelp]


def describe_fields(kind_schema: JsonSchema) -> list[FieldHelp]:
    """Return the fields of a kind's spec in the order of their declaration."""
    return _fields_of(_resolve(kind_schema, kind_schema.get("$defs", {})))


def _resolve(schema: Any, definitions: JsonSchema) -> Any:
    """Return a copy in which each reference is replaced by its definition. No spec contains itself."""
    if isinstance(schema, list):
        return [_resolve(entry, definitions) for entry in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]] | schema
    return {key: _resolve(value, definitions) for key, value in schema.items() if key not in ("$ref", "$defs")}


def _fields_of(struct: JsonSchema) -> list[FieldHelp]:
    fields = []
    for name, schema in struct.get("properties", {}).items():
        value = _variants(schema)[0]
        innermost = _item_of(value) if value.get("type") == "array" else value
        field = FieldHelp(
            name=name,
            type=_QUANTITIES.get(schema.get("x-unit")) or _type_name(value),
            description=schema.get("description", ""),
            accepts=_accepted_values(schema),
            required=name in struct.get("required", ()),
            default=schema.get("default"),
            choices=innermost.get("enum", []),
            secret=schema.get("writeOnly", False),
            since=schema.get("x-since", 0),
            fields=_fields_of(innermost),
        )
        fields.append(field)
    return fields


def _variants(schema: JsonSchema) -> list[JsonSchema]:
    return [variant for variant in schema.get("anyOf", [schema]) if variant.get("type") != "null"]


def _item_of(array: JsonSchema) -> JsonSchema:
    item: JsonSchema = array["items"] or array["prefixItems"][0]
    return item


def _type_name(schema: JsonSchema) -> str:
    if schema.get("type") == "array":
        return f"list of {_type_name(_item_of(schema))}s"
    return str(schema.get("type", "string"))  # An enumeration has no type.


def _accepted_values(schema: JsonSchema) -> str:
    if "x-unit" in schema:
        return _accepted_values(_variants(schema)[0]).replace("string", _QUANTITIES[schema["x-unit"]])
    if "anyOf" in schema:
        return ", or ".join(map(_accepted_values, _variants(schema)))
    if "enum" in schema:
        return " or ".join(f"`{value}`" if value else "an empty string" for value in schema["enum"])
    if schema.get("type") == "array":
        return f"a list of {_item_count(schema)}, each {_accepted_values(_item_of(schema))}"
    if schema.get("additionalProperties"):
        return f"a map in which each value is {_accepted_values(schema['additionalProperties'])}"
    if schema.get("format") == "date-time":
        return "a time such as `2030-01-31T00:00:00Z`"

    text = _NOUNS.get(schema.get("type", ""), "an object")
    if "examples" in schema:
        text += f" such as `{schema['examples'][-1]}`"
    bounds = [f"{words} {schema[keyword]:,}" for keyword, words in _BOUNDS.items() if keyword in schema]
    bounds += [f"{words} {schema[f'x-{keyword}']}" for keyword, words in _BOUNDS.items() if f"x-{keyword}" in schema]
    return f"{text} that is {' and '.join(bounds)}" if bounds else text


def _item_count(array: JsonSchema) -> str:
    minimum = array.get("minItems", 0)
    maximum = array.get("maxItems")
    if maximum is None:
        return "items"
    return f"{maximum} items" if minimum == maximum else f"{minimum} to {maximum} items"
