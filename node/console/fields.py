"""The fields of a resource's form, derived from the JSON Schema of its spec. `forms` converts their values."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from consensus.model.policy import ALL_REGIONS
from node.units import DURATION_FACTORS, SIZE_FACTORS, parse_duration

JsonSchema = Mapping[str, Any]
Control = Literal[
    "text", "long_text", "secret", "number", "quantity", "time", "choice", "switch", "json",
    "lines", "checkboxes", "object", "tuple", "list", "map",
]  # fmt: skip

MAX_LINE_CHARACTERS = 2048  # A text that can be longer gets a text area.

_UNITS = {  # The symbols to offer for each value of `x-unit`.
    "seconds": list(DURATION_FACTORS),
    "bytes": list(SIZE_FACTORS),
    "bytes_per_second": [f"{symbol}/s" for symbol in SIZE_FACTORS],
}
_UNIT_NAMES = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "B": "bytes"}
_WORDS = {"max": "maximum"} | {word: word.upper() for word in ("ca", "dn", "ecr", "id", "jwks", "sbom", "url")}
_CONTROLS: dict[str, Control] = {"boolean": "switch", "integer": "number", "number": "number"}


@dataclass(frozen=True, slots=True)
class FormField:
    """A field of a spec, or a part of one.

    Attributes:
        schema: Its schema, without references and without the variant null.
        children: The fields of an object or tuple, or the one field that each row of a list or map has.
    """

    name: str
    label: str
    control: Control
    schema: JsonSchema
    is_required: bool = False
    is_nullable: bool = False
    children: tuple[FormField, ...] = ()

    @property
    def default(self) -> Any:
        """The value that applies if the field is left out, or None."""
        return self.schema.get("default")

    @property
    def examples(self) -> list[str]:
        """Examples of the value, or of the items if it is a list."""
        examples = self.keyword("examples") or []
        as_lists = [example if isinstance(example, list) else [example] for example in examples]
        return [str(item) for example in as_lists for item in example]

    @property
    def unit_names(self) -> dict[str, str]:
        """The symbols and labels of a quantity's units."""
        return {symbol: _UNIT_NAMES.get(symbol, symbol) for symbol in _UNITS[self.schema["x-unit"]]}

    @property
    def usual_unit(self) -> str:
        """The unit of an empty quantity. It is days for a duration that can exceed a month."""
        if self.schema["x-unit"] == "seconds":
            is_short = "x-maximum" in self.schema and parse_duration(self.schema["x-maximum"]) <= 31 * 86_400
            return "m" if is_short else "d"
        return "GiB" if self.schema["x-unit"] == "bytes" else "MiB/s"

    def keyword(self, name: str) -> Any:
        """Return a keyword of the schema, or of its items if it is a list, or None."""
        return _keyword(self.schema, name)

    def options(self, choices: Mapping[str, tuple[str, ...]]) -> list[str]:
        """Return the values to offer. `choices` has those for each value of the keyword `x-choices`."""
        if self.schema.get("type") == "boolean":
            return ["true", "false"]
        offered = self.keyword("enum") or choices.get(self.keyword("x-choices"), ())
        if self.keyword("x-choices") == "regions" and re.search(self.keyword("pattern") or "^$", ALL_REGIONS):
            offered = (*offered, ALL_REGIONS)
        pattern = re.compile(self.keyword("pattern") or "")
        return [option for option in offered if pattern.search(option)]


def fields_of(schema: JsonSchema) -> list[FormField]:
    """Return the fields of a kind. A field of a type that has no control, such as a union, is edited as JSON."""
    return list(_children("object", schema, schema.get("$defs", {})))


def _field(name: str, schema: JsonSchema, types: JsonSchema) -> FormField:
    variants = schema.get("anyOf", [])
    non_null = [variant for variant in variants if variant.get("type") != "null"]
    if len(non_null) == 1 or "x-unit" in schema:
        schema = {**non_null[0], **schema}

    label = schema.get("title") or _label(name, schema)  # The title of a referenced type is the name of a class.
    if "$ref" in schema:
        schema = {**types[schema["$ref"].rpartition("/")[2]], **schema}

    control = _control(schema)
    is_nullable = len(non_null) < len(variants)
    return FormField(name, label, control, schema, is_nullable=is_nullable, children=_children(control, schema, types))


def _children(control: Control, schema: JsonSchema, types: JsonSchema) -> tuple[FormField, ...]:
    if control == "object":
        fields = [_field(name, child, types) for name, child in schema["properties"].items()]
        return tuple(replace(field, is_required=field.name in schema.get("required", ())) for field in fields)
    if control == "tuple":
        return tuple(_field(str(index), child, types) for index, child in enumerate(schema["prefixItems"]))
    if control == "list":
        return (_field("value", schema["items"], types),)
    if control == "map":
        columns = {"name": {"type": "string"}, "value": schema["additionalProperties"]}
        return (_field("entry", {"properties": columns, "required": list(columns)}, types),)
    return ()


def _label(name: str, schema: JsonSchema) -> str:
    if "x-unit" in schema:
        name = name.removesuffix(f"_{schema['x-unit']}")
    text = " ".join(_WORDS.get(word, word) for word in name.split("_"))
    return text[:1].upper() + text[1:]


def _control(schema: JsonSchema) -> Control:
    by_keyword: dict[str, Control] = {
        "writeOnly": "secret",
        "x-unit": "quantity",
        "properties": "object",
        "additionalProperties": "map",
        "prefixItems": "tuple",
    }
    for keyword, control in by_keyword.items():
        if keyword in schema:
            return control

    if "items" not in schema:
        return _scalar_control(schema)
    if _control(schema["items"]) not in ("text", "choice"):
        return "list"
    has_few_options = _keyword(schema, "enum") or _keyword(schema, "x-choices") in ("regions", "events")
    return "checkboxes" if has_few_options else "lines"


def _scalar_control(schema: JsonSchema) -> Control:
    if "enum" in schema and all(isinstance(choice, str) for choice in schema["enum"]):
        return "choice"
    if schema.get("type") == "boolean" and "default" not in schema:  # To leave it out differs from both values.
        return "choice"
    if schema.get("format") == "date-time":
        return "time"
    if schema.get("type") == "string":
        return "long_text" if schema.get("maxLength", 0) > MAX_LINE_CHARACTERS else "text"
    return _CONTROLS.get(schema.get("type", ""), "json")


def _keyword(schema: JsonSchema, name: str) -> Any:
    items = schema.get("items") or {}
    return schema.get(name, items.get(name))
