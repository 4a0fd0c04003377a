"""Lets the numeric fields of configuration files and resource documents take units, as in `max_bytes: 10GiB`.

The end of a field's name gives its unit, so a new field needs no declaration. Text is converted to a number when a
document is read. Everything after that, including the log, has only numbers.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

from node.units import DURATION_PATTERN, SIZE_PATTERN, parse_duration, parse_size

T = TypeVar("T")

_MAX_SHOWN_CHARACTERS = 50
_NUMBER_KEYWORDS = ("type", "minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "multipleOf")
_type_info: Callable[[Any], inspect.Type] = cache(inspect.type_info)


@dataclass(frozen=True, slots=True)
class Unit:
    """The unit of the fields whose names end in `suffix`. `parse` converts text to that unit, or raises ValueError."""

    suffix: str
    noun: str
    example: str
    pattern: str
    parse: Callable[[str], float]

    @property
    def description(self) -> str:
        """The accepted text as a noun phrase, for errors and documentation."""
        return f"{self.noun} such as {self.example}"

    def to_number(self, text: str) -> float:
        """Parse text, and return an int if the value is whole. Raises ValueError."""
        number = self.parse(text)
        return int(number) if number == int(number) else number


def _parse_milliseconds(text: str) -> float:
    seconds = parse_duration(text)
    is_bare_number = text[-1].isdigit()
    return float(text) if is_bare_number else round(seconds * 1000, 6)


def _parse_rate(text: str) -> int:
    return parse_size(text.removesuffix("/s"))


_UNITS = (
    Unit("seconds", "a duration", "90s", DURATION_PATTERN, parse_duration),
    Unit("ms", "a duration", "250ms", DURATION_PATTERN, _parse_milliseconds),
    Unit("bytes", "a size", "64MiB", SIZE_PATTERN, parse_size),
    Unit("bytes_per_second", "a rate", "10MiB/s", SIZE_PATTERN.removesuffix("$") + "(?:/s)?$", _parse_rate),
)


def unit_of(field_name: str) -> Unit | None:
    """Return the unit of a numeric field with this name, or None if it is a plain number."""
    for unit in _UNITS:
        if field_name == unit.suffix or field_name.endswith(f"_{unit.suffix}"):
            return unit
    return None


def convert_with_units(document: object, struct_type: type[T], *, strict: bool = True) -> T:
    """Convert a decoded document as `msgspec.convert` does, and accept units in its durations and sizes.

    Raises:
        msgspec.ValidationError: the document is invalid. The message ends with the path of the field.
    """
    numbers = _replace_text(document, _type_info(struct_type), "$", None)
    return msgspec.convert(numbers, struct_type, strict=strict)


def allow_units(struct_schema: dict[str, Any]) -> None:
    """Change the JSON Schema of one Struct, so that it accepts the text that `convert_with_units` accepts."""
    for name, field in struct_schema.get("properties", {}).items():
        unit = unit_of(name)
        constraints = {key: value for key, value in field.items() if key in _NUMBER_KEYWORDS}
        variants = field.get("anyOf", [constraints])
        is_number = any(variant.get("type") in ("integer", "number") for variant in variants)
        if unit is None or not is_number:
            continue

        for key in constraints:
            del field[key]
        text = {
            "type": "string",
            "pattern": unit.pattern,
            "examples": [unit.example],
            "description": f"{unit.noun.capitalize()}. It is stored as a number, and has the limits of that number.",
        }
        field["anyOf"] = [*variants, text]
        field["x-unit"] = unit.suffix


def _replace_text(value: object, expected: inspect.Type, path: str, unit: Unit | None) -> object:
    """Return a copy of `value` with numbers in place of text. Other mistakes are left for msgspec to report."""
    match expected, value:
        case inspect.Metadata(type=inner), _:
            return _replace_text(value, inner, path, unit)
        case inspect.UnionType(types=variants), _:
            for variant in variants:
                value = _replace_text(value, variant, path, unit)
        case inspect.StructType(fields=fields), dict(given):
            replaced = dict(given)
            for field in fields:
                name = field.encode_name
                if name in given:
                    replaced[name] = _replace_text(given[name], field.type, f"{path}.{name}", unit_of(name))
            return replaced
        case inspect.CollectionType(item_type=inner), list(entries):
            return [_replace_text(entry, inner, f"{path}[{index}]", None) for index, entry in enumerate(entries)]
        # A flag gives None as "null".
        case inspect.IntType() | inspect.FloatType(), str(text) if unit and text != "null":
            return _parse_field(text, expected, path, unit)
    return value


def _parse_field(text: str, expected: inspect.Type, path: str, unit: Unit) -> float:
    shown = text if len(text) <= _MAX_SHOWN_CHARACTERS else f"{text[:_MAX_SHOWN_CHARACTERS]}..."
    detail = f"got {shown!r} - at `{path}`"

    try:
        number = unit.to_number(text)
    except ValueError as error:
        raise msgspec.ValidationError(f"Expected a number or {unit.description}, {detail}") from error
    if isinstance(expected, inspect.IntType) and not isinstance(number, int):
        raise msgspec.ValidationError(f"Expected a whole number of {unit.suffix}, {detail}")
    return number
