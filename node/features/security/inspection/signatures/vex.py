"""OpenVEX documents, v0.0.1 and v0.2.0 (https://github.com/openvex/spec). Server processes may import this."""

from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from node.features.security.inspection.model import VexStatement

MAX_STATEMENTS = 2000
Identifier = Annotated[str, Meta(max_length=1000, pattern=r"^[ -~]*\Z")]
_Name = Annotated[str, Meta(max_length=100, pattern=r"^[ -~]+\Z")]
Time = Annotated[datetime, Meta(tz=True)]


class _Vulnerability(Struct):
    name: _Name
    aliases: Annotated[tuple[_Name, ...], Meta(max_length=30)] = ()


class _Component(Struct, rename={"id": "@id"}):
    id: Identifier = ""
    identifiers: dict[str, Identifier] = {}
    subcomponents: "tuple[_Component | Identifier, ...]" = ()


class _Statement(Struct):
    vulnerability: _Vulnerability | _Name
    status: Literal["not_affected", "affected", "fixed", "under_investigation"]
    products: tuple[_Component | Identifier, ...] = ()
    subcomponents: tuple[Identifier, ...] = ()
    justification: str = ""
    impact_statement: str = ""
    timestamp: Time | None = None


class _Document(Struct, rename={"context": "@context"}):
    context: Annotated[str, Meta(pattern=r"^https://openvex\.dev/ns(/|\Z)")]
    statements: list[_Statement]
    timestamp: Time | None = None


def printable(text: str, length: int = 300) -> str:
    """Return the start of the text, with a space in place of each character that cannot be printed."""
    return "".join(each if each.isprintable() else " " for each in text[:length])


def parse_vex(document: object) -> tuple[VexStatement, ...]:
    """Return the statements of a decoded document, or raise ValueError."""
    try:
        parsed = msgspec.convert(document, _Document)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the OpenVEX document is invalid: {printable(str(error))}") from None
    statements = tuple(part for each in parsed.statements for part in _split(each, each.timestamp or parsed.timestamp))
    if len(statements) > MAX_STATEMENTS:
        raise ValueError(f"the OpenVEX document has more than {MAX_STATEMENTS} statements; split it")
    return statements


def _split(statement: _Statement, time: datetime | None) -> list[VexStatement]:
    """Return one statement for each group of products that have the same subcomponents."""
    named = statement.vulnerability
    shared = frozenset(statement.subcomponents)
    names = (named,) if isinstance(named, str) else (named.name, *named.aliases)
    groups: dict[frozenset[str], list[str]] = {} if statement.products else {shared: []}
    for product in statement.products:
        own = () if isinstance(product, str) else product.subcomponents
        groups.setdefault(frozenset(name for each in own for name in _ids(each)) or shared, []).extend(_ids(product))
    reason = printable(statement.justification or statement.impact_statement)
    status = statement.status
    time_ms = max(0, int(time.timestamp() * 1000)) if time else 0
    return [VexStatement(names, status, (*ids,), (*sorted(parts),), reason, time_ms) for parts, ids in groups.items()]


def _ids(component: _Component | str) -> list[str]:
    """Return a component's ids. One without any gets an id that matches nothing, because no id means everything."""
    ids = [component] if isinstance(component, str) else [component.id, component.identifiers.get("purl", "")]
    return [each for each in dict.fromkeys(ids) if each] or ["unidentified"]
