"""The names of this build's stable interfaces, which docs/reference/compatibility.md defines.

`python -m tests.frozen.documented_names` adds them to `documented_names.txt`.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from consensus.state.read.events import EventType
from docs.generate import command_contexts
from node.api.management.openapi import openapi_document
from node.config.loader import key_types, section_types
from node.features.loaded import KINDS, OPERATIONS
from node.gateway.initial_metrics import create_collectors
from node.telemetry.audit import AuditType

ROOT = Path(__file__).parents[2]
RELEASED_NAMES = Path(__file__).with_suffix(".txt")
UNSTABLE_COMMANDS = ("meridian admin", "meridian lab", "meridian local")
# These names are declared nowhere. One exists if the pages for users have it, and the source has it as a string.
TEXT_PATTERNS = {
    "header": r"(?<=`)(?:Meridian-[\w-]+|webhook-[a-z]+|X-Request-Id|If-[\w-]+|Last-Event-ID|Retry-After|ETag)",
    "probe": r"/(?:healthz|readyz|livez)",
    "variable": r"MERIDIAN_[A-Z_]+",
}


class Name(NamedTuple):
    """A name such as the flag `--json`, with the command, operation, kind or metric that has it, if any."""

    category: str
    owner: str
    text: str


def released_names() -> set[Name]:
    return {Name(*line.split("\t")) for line in RELEASED_NAMES.read_text().splitlines()}


def current_names() -> set[Name]:
    sources = {
        file: file.read_text() for package in ("node", "chaos/drills") for file in (ROOT / package).rglob("*.py")
    }
    return {
        *_commands(),
        *_json_keys(sources),
        *_operations(),
        *_kinds(),
        *_configuration(),
        *_events(sources),
        *_metrics(),
        *_helm_values(),
        *_names_in_text(sources),
    }


def _commands() -> Iterator[Name]:
    for context in command_contexts():
        if context.command_path.startswith(UNSTABLE_COMMANDS):
            continue
        yield Name("command", "", context.command_path)
        for parameter in context.command.params:
            if isinstance(parameter, click.Option):
                yield from (Name("flag", context.command_path, flag) for flag in parameter.opts)
                yield from (Name("flag", context.command_path, flag) for flag in parameter.secondary_opts)


def _json_keys(sources: dict[Path, str]) -> Iterator[Name]:
    """Yield the keys that calls of `show_json` spell out. Most output of `--json` is a response of the API instead."""
    for source in sources.values():
        if "show_json(" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "show_json":
                yield from (Name("json-key", "", key) for key in _literal_keys(node))


def _operations() -> Iterator[Name]:
    document = openapi_document(OPERATIONS, KINDS)
    definitions = document["components"]["schemas"]
    del definitions["ResourceDocument"]["oneOf"]  # The fields of the specs are listed under their kinds.

    for operation in OPERATIONS:
        request = f"{operation.method} {operation.path}"
        yield Name("operation", "", request)

        described = document["paths"][operation.path][operation.method.lower()]
        yield from (Name("request-field", request, parameter["name"]) for parameter in described["parameters"])
        if operation.has_body:
            body = described["requestBody"]["content"]["application/json"]["schema"]
            yield from (Name("request-field", request, path) for path in _field_paths(body, definitions))
        response = described["responses"][str(operation.status)]["content"]["application/json"]["schema"]
        yield from (Name("response-field", request, path) for path in _field_paths(response, definitions))

    yield from (Name("error-field", "", path) for path in _field_paths(definitions["ErrorResponse"], definitions))


def _kinds() -> Iterator[Name]:
    for kind in KINDS:
        yield Name("kind", "", kind.name)
        paths = _field_paths(kind.schema, kind.schema.get("$defs", {}))
        yield from (Name("kind-field", kind.name, path) for path in paths)


def _configuration() -> Iterator[Name]:
    for section, section_type in section_types().items():
        for key in key_types(section_type):
            yield Name("key", "", f"{section}.{key}")
            yield Name("variable", "", f"MERIDIAN_{section}_{key}".upper())


def _events(sources: dict[Path, str]) -> Iterator[Name]:
    """Yield the types, and the keys of webhook payloads. The fields of events and audit records are in the API."""
    yield from (Name("event", "", event_type.value) for event_type in (*EventType, *AuditType))

    payload_source = sources.get(ROOT / "node/features/lifecycle/webhooks/payload.py", "")
    section = (ROOT / "docs/reference/events.md").read_text().partition("## Webhook requests")[2].partition("\n#")[0]
    table = "".join(line for line in section.splitlines() if line.startswith("|"))
    for field in re.findall(r"`(?:data\.)?(\w+)`", table):
        if f'"{field}"' in payload_source:
            yield Name("webhook-field", "", field)


def _metrics() -> Iterator[Name]:
    for collector in create_collectors():
        [family] = collector.describe()
        metric = f"{family.name}_total" if family.type == "counter" else family.name
        yield Name("metric", "", metric)
        yield from (Name("label", metric, label) for label in collector._labelnames)


def _helm_values() -> Iterator[Name]:
    schema = msgspec.json.decode((ROOT / "deploy/helm/meridian/values.schema.json").read_bytes())
    return (Name("helm-value", "", path) for path in _field_paths(schema, schema["definitions"]))


def _names_in_text(sources: dict[Path, str]) -> Iterator[Name]:
    pages = "".join(page.read_text() for part in ("how-to", "reference") for page in ROOT.glob(f"docs/{part}/*.md"))
    node_source = "".join(text for file, text in sources.items() if file.is_relative_to(ROOT / "node"))
    strings = set(re.findall(r'"([\w/-]+)"', node_source.lower()))
    for category, pattern in TEXT_PATTERNS.items():
        yield from (Name(category, "", text) for text in re.findall(pattern, pages) if text.lower() in strings)


def _literal_keys(call: ast.Call) -> Iterator[str]:
    for node in ast.walk(call):
        if isinstance(node, ast.Dict):
            yield from (key.value for key in node.keys if isinstance(key, ast.Constant))


def _field_paths(schema, definitions, enclosing: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the dotted path of every field in a JSON Schema. The entries of lists and maps add nothing to a path."""
    if not isinstance(schema, dict):
        return

    reference = schema.get("$ref")
    if reference and reference not in enclosing:
        yield from _field_paths(definitions[reference.rpartition("/")[2]], definitions, (*enclosing, reference))
    for field, field_schema in schema.get("properties", {}).items():
        yield field
        yield from (f"{field}.{path}" for path in _field_paths(field_schema, definitions, enclosing))

    alternatives = [part for keyword in ("allOf", "anyOf", "oneOf") for part in schema.get(keyword, ())]
    for part in (*alternatives, schema.get("items"), schema.get("additionalProperties")):
        yield from _field_paths(part, definitions, enclosing)


if __name__ == "__main__":
    names = released_names() | current_names()
    RELEASED_NAMES.write_text("".join("\t".join(name) + "\n" for name in sorted(names)))
