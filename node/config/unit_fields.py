"""Lets the numeric fields of configuration files and resource documents take units, as in `max_bytes: 10GiB`.

The end of an attribute's name gives its unit, so a new field needs no declaration. Text is converted to a number when a
document is read. Everything after that, including the log, has only numbers.

In the spec of a resource, a duration must have a unit, so its name has none: the document's `deadline: 5m` is stored as
`deadline_seconds: 300`. `parse_spec` and `format_spec` convert between the two forms.

A field that holds a time also takes a date alone, which stands for the start of that day in UTC. Text that
was copied from a file loses its byte order mark.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from consensus.system.text import BYTE_ORDER_MARK
from node.units import DURATION_PATTERN, SIZE_PATTERN, exact_duration, exact_size, parse_duration, parse_size

_MAX_SHOWN_CHARACTERS = 50
_DATE = re.compile("[0-9]{4}-[0-9]{2}-[0-9]{2}")
_NUMBER_KEYWORDS = ("type", "minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum", "multipleOf")
type_info: Callable[[Any], inspect.Type] = cache(inspect.type_info)


@dataclass(frozen=True, slots=True)
class Unit:
    """The unit of the fields whose names end in `suffix`. `parse` converts text to that unit, or raises ValueError."""

    suffix: str
    noun: str
    example: str
    pattern: str
    parse: Callable[[str], float]
    format: Callable[[float], str]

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


_RATE_PATTERN = SIZE_PATTERN.removesuffix("$") + "(?:/s)?$"
_SECONDS = Unit("seconds", "a duration", "90s", DURATION_PATTERN, parse_duration, exact_duration)
_UNITS = (
    _SECONDS,
    Unit("ms", "a duration", "250ms", DURATION_PATTERN, _parse_milliseconds, "{}ms".format),
    Unit("bytes", "a size", "64MiB", SIZE_PATTERN, parse_size, exact_size),
    Unit("bytes_per_second", "a rate", "10MiB/s", _RATE_PATTERN, _parse_rate, lambda rate: f"{exact_size(rate)}/s"),
)


class _Quantity(NamedTuple):
    """A numeric attribute that has a unit. `path` locates its value in the document."""

    attribute: str
    unit: Unit
    type: inspect.IntType | inspect.FloatType
    is_nullable: bool
    path: str

    def error(self, expected: str) -> msgspec.ValidationError:
        return msgspec.ValidationError(f"Expected {expected} - at `{self.path}`")


_Field = tuple[str, Any]  # A key and its value.
_Converter = Callable[[_Quantity, str, Any], _Field]


def unit_of(field_name: str) -> Unit | None:
    """Return the unit of a numeric field with this name, or None if it is a plain number."""
    for unit in _UNITS:
        if field_name == unit.suffix or field_name.endswith(f"_{unit.suffix}"):
            return unit
    return None


def convert_with_units[T](document: object, struct_type: type[T], *, strict: bool = True) -> T:
    """Convert a decoded document as `msgspec.convert` does, and accept units in its durations and sizes.

    Raises:
        msgspec.ValidationError: the document is invalid. The message ends with the path of the field.
    """
    numbers = _convert_quantities(document, type_info(struct_type), _parse_field)
    return msgspec.convert(numbers, struct_type, strict=strict)


def parse_spec(spec: dict[str, Any], spec_type: type) -> dict[str, Any]:
    """Convert the durations and sizes in a document's spec to their stored form. Other fields are not checked.

    Raises:
        msgspec.ValidationError: a duration or a size is invalid. The message ends with the path of the field.
    """
    return dict(_convert_quantities(spec, type_info(spec_type), _parse_spec_field))


def format_spec(stored_spec: dict[str, Any], spec_type: type) -> dict[str, Any]:
    """Return a stored spec as a document shows it. This is the inverse of `parse_spec`."""
    return dict(_convert_quantities(stored_spec, type_info(spec_type), _format_spec_field))


def spec_field_name(attribute: str) -> str:
    """Return the name that an attribute of a spec has in documents."""
    return attribute.removesuffix("_seconds")


def allow_units(struct_schema: dict[str, Any]) -> None:
    """Change the JSON Schema of one Struct of a spec, so that it describes what `parse_spec` accepts."""
    if "properties" not in struct_schema:
        return

    properties = struct_schema["properties"]
    for name, field in properties.items():
        if unit := unit_of(name):
            _add_unit(field, unit)
    struct_schema["properties"] = {spec_field_name(name): field for name, field in properties.items()}
    struct_schema["required"] = [spec_field_name(name) for name in struct_schema["required"]]


def _add_unit(field: dict[str, Any], unit: Unit) -> None:
    constraints = {key: field.pop(key) for key in _NUMBER_KEYWORDS if key in field}
    number, *null = field.get("anyOf", [constraints])
    text = {"type": "string", "pattern": unit.pattern, "examples": [unit.example]}
    text |= {f"x-{bound}": unit.format(number[bound]) for bound in ("minimum", "maximum") if bound in number}

    field["anyOf"] = [text, *null] if unit is _SECONDS else [text, number, *null]
    field["x-unit"] = unit.suffix
    if field.get("default") is not None:
        field["default"] = unit.format(field["default"])


def _variants(expected: inspect.Type) -> list[inspect.Type]:
    """Return the members of a union, or else the type itself, without metadata."""
    if isinstance(expected, inspect.Metadata):
        return _variants(expected.type)
    if isinstance(expected, inspect.UnionType):
        return [variant for member in expected.types for variant in _variants(member)]
    return [expected]


def _convert_quantities(value: Any, expected: inspect.Type, convert: _Converter, path: str = "$") -> Any:
    """Return a copy of `value` with every quantity converted. Other mistakes are left for msgspec to report."""
    for variant in _variants(expected):
        if isinstance(variant, inspect.StructType) and isinstance(value, dict):
            value = _convert_struct(value, variant, convert, path)
        elif isinstance(variant, inspect.CollectionType) and isinstance(value, list):
            value = [
                _convert_quantities(entry, variant.item_type, convert, f"{path}[{index}]")
                for index, entry in enumerate(value)
            ]
        elif isinstance(variant, inspect.DateTimeType) and isinstance(value, str) and _DATE.fullmatch(value):
            value = f"{value}T00:00:00Z"
        elif isinstance(variant, inspect.StrType) and isinstance(value, str):
            value = value.removeprefix(BYTE_ORDER_MARK)
    return value


def _convert_struct(given: dict[str, Any], struct: inspect.StructType, convert: _Converter, path: str) -> object:
    types = {field.encode_name: field.type for field in struct.fields}
    converted: list[_Field] = []
    for key, value in given.items():
        attribute = key if key in types else f"{key}_seconds"
        if attribute not in types:
            converted.append((key, value))
            continue

        unit = unit_of(attribute)
        number, *null = _variants(types[attribute])
        if unit and isinstance(number, inspect.IntType | inspect.FloatType):
            quantity = _Quantity(attribute, unit, number, bool(null), f"{path}.{key}")
            converted.append(convert(quantity, key, value))
        else:
            converted.append((key, _convert_quantities(value, types[attribute], convert, f"{path}.{key}")))
    return dict(converted)


def _parse_field(quantity: _Quantity, key: str, value: Any) -> _Field:
    if not isinstance(value, str) or value == "null":  # A flag gives None as "null".
        return key, value

    shown = value if len(value) <= _MAX_SHOWN_CHARACTERS else f"{value[:_MAX_SHOWN_CHARACTERS]}..."
    try:
        number = quantity.unit.to_number(value)
    except ValueError as error:
        raise quantity.error(f"a number or {quantity.unit.description}, got {shown!r}") from error
    if isinstance(quantity.type, inspect.IntType) and not isinstance(number, int):
        raise quantity.error(f"a whole number of {quantity.unit.suffix}, got {shown!r}")
    return key, number


def _parse_spec_field(quantity: _Quantity, key: str, value: Any) -> _Field:
    if quantity.unit is not _SECONDS:
        return _parse_field(quantity, key, value)
    if key != spec_field_name(key):
        raise quantity.error(f"the field {spec_field_name(key)} instead, with a duration such as 90s, 5m or 30d")
    if value is None and quantity.is_nullable:
        return quantity.attribute, None
    if not (isinstance(value, str) and re.fullmatch(DURATION_PATTERN, value)):
        raise quantity.error("a duration with a unit, such as 90s, 5m, 12h or 30d")

    _, seconds = _parse_field(quantity, key, value)
    if quantity.type.ge is not None and seconds < quantity.type.ge:
        raise quantity.error(f"a duration of at least {exact_duration(quantity.type.ge)}")
    if quantity.type.le is not None and seconds > quantity.type.le:
        raise quantity.error(f"a duration of at most {exact_duration(quantity.type.le)}")
    return quantity.attribute, round(seconds, 9)  # DURATION_PATTERN limits the digits of the formatted value.


def _format_spec_field(quantity: _Quantity, key: str, value: Any) -> _Field:
    return spec_field_name(key), None if value is None else quantity.unit.format(value)
