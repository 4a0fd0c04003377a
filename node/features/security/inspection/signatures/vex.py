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
    subcomponents: tuple[_Component | Identifier, ...] = ()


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
    return "".join(character if character.isprintable() else " " for character in text[:length])


def parse_vex(document: object) -> tuple[VexStatement, ...]:
    """Return the statements of a decoded document, or raise ValueError."""
    try:
        parsed = msgspec.convert(document, _Document)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the OpenVEX document is invalid: {printable(str(error))}") from None

    statements: list[VexStatement] = []
    for statement in parsed.statements:
        statements += _split(statement, statement.timestamp or parsed.timestamp)
    if len(statements) > MAX_STATEMENTS:
        raise ValueError(f"the OpenVEX document has more than {MAX_STATEMENTS} statements; split it")
    return tuple(statements)


def _split(statement: _Statement, time: datetime | None) -> list[VexStatement]:
    """Return one statement for each group of products that have the same subcomponents."""
    vulnerability = statement.vulnerability
    names = (vulnerability,) if isinstance(vulnerability, str) else (vulnerability.name, *vulnerability.aliases)
    justification = printable(statement.justification or statement.impact_statement)
    time_ms = max(0, int(time.timestamp() * 1000)) if time else 0
    return [
        VexStatement(
            vulnerabilities=names,
            status=statement.status,
            products=tuple(products),
            subcomponents=tuple(sorted(subcomponents)),
            justification=justification,
            time_ms=time_ms,
        )
        for subcomponents, products in _products_by_subcomponents(statement).items()
    ]


def _products_by_subcomponents(statement: _Statement) -> dict[frozenset[str], list[str]]:
    """Group the ids of the products. A product without subcomponents of its own has those of the statement."""
    shared = frozenset(statement.subcomponents)
    if not statement.products:
        return {shared: []}

    groups: dict[frozenset[str], list[str]] = {}
    for product in statement.products:
        own: set[str] = set()
        if isinstance(product, _Component):
            for subcomponent in product.subcomponents:
                own.update(_ids(subcomponent))
        subcomponents = frozenset(own) or shared
        groups.setdefault(subcomponents, []).extend(_ids(product))
    return groups


def _ids(component: _Component | str) -> list[str]:
    """Return a component's ids. One without any gets an id that matches nothing, because no id means everything."""
    ids = [component] if isinstance(component, str) else [component.id, component.identifiers.get("purl", "")]
    return [name for name in dict.fromkeys(ids) if name] or ["unidentified"]
