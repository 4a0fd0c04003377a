"""Validation of resource documents, with errors that name the field."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec import inspect

from consensus.model.globs import CLASS_ADVICE
from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.projects import PROJECT_KIND, PROJECT_PATTERN, is_within, repositories_of
from consensus.model.rules import QUOTA_KIND
from consensus.model.spec import ResourceSpec
from consensus.system.text import ascii_pem, clean_secret, is_placeholder
from node.config.unit_fields import parse_spec, spec_field_name, type_info
from node.errors import InvalidRequest, NotFound, Problem
from node.resources.kinds import SINGLETON_NAME, ResourceKind
from node.resources.singletons import without_resets
from node.schemas.resources import ResourceDocument

MAX_WRONG_FIELDS = 5


_LOCATION = re.compile(r"(.*?)(?: - at `(?:key` in `)?\$\.?(.*)`)?", re.DOTALL)
_FIELD_ERROR = re.compile(r"Object (contains unknown|missing required) field `(.*)`", re.DOTALL)
_TYPE_ERROR = re.compile(r"Expected `([a-z |]+)`, got `([a-z]+)`")
_ADVICE_BY_TYPE = {
    "str": "write one value, in quotes if it has brackets, braces or a colon",
    "int": "write a whole number, without quotes",
    "float": "write a number, without quotes",
    "bool": "write true or false, without quotes",
    "array": "write a list, such as [a] or [a, b]",
    "object": "write fields with their values, such as {name: value}",
}


def validate(
    document: ResourceDocument, kinds: Mapping[str, ResourceKind[Any]], cluster_version: int
) -> dict[str, Any]:
    """Check a document against its kind, and return its spec in canonical form.

    The result has every field that the document has, except empty secrets.
    Durations and sizes have their stored form (see `node.config.unit_fields`).

    Raises:
        InvalidRequest: the document is invalid. The problem's field is relative to the document.
    """
    kind = kinds.get(document.kind)
    if kind is None:
        raise InvalidRequest(Problem(unknown_kind_message(document.kind, kinds), "kind"))
    if kind.since > cluster_version:
        raise InvalidRequest(Problem(_needs_upgrade(kind.name, kind.since, cluster_version), "kind"))
    if document.read_only:
        message = "this is a partial view of a cluster-wide rule, which only an administrator can change; leave it out"
        raise InvalidRequest(Problem(message, "read_only"))
    if kind.singleton and document.name != SINGLETON_NAME:
        raise InvalidRequest(Problem(f"a cluster has one {kind.name}, which must be named {SINGLETON_NAME}", "name"))

    given_spec = _clean_text(document.spec, kind)
    if kind.singleton:
        given_spec = without_resets(given_spec, kind.effective_spec({}))
    if document.project:
        _check_project_is_allowed(kind)
        if kind.has_selector and "repositories" not in given_spec:
            given_spec = {**given_spec, "repositories": [repositories_of(document.project)]}

    given_spec, typed_spec = _convert(given_spec, kind)

    # A spec type can set further fields, as when a webhook moves a part of its URL to a secret.
    spec: dict[str, Any] = _written_fields(typed_spec, msgspec.to_builtins(typed_spec) | given_spec)
    spec = {name: value for name, value in spec.items() if value or name not in kind.secret_fields}
    if document.project and kind.has_selector:
        _check_within_project(spec.get("repositories", ()), document.project)
    if document.kind in (PROJECT_KIND, QUOTA_KIND) and not re.fullmatch(PROJECT_PATTERN, document.name):
        message = "the name of a project starts the names of its repositories, so use lowercase letters and digits"
        raise InvalidRequest(Problem(f"{message}, with single separators between them", "name"))
    if document.kind == PROJECT_KIND and is_within(ADVISORY_REPOSITORY, document.name):
        message = f"this name is reserved, because the cluster stores its advisories in {ADVISORY_REPOSITORY}"
        raise InvalidRequest(Problem(message, "name"))

    encoded = msgspec.json.encode(spec)
    if len(encoded) > kind.max_spec_bytes:
        message = f"the spec has {len(encoded)} bytes, and the limit is {kind.max_spec_bytes}"
        raise InvalidRequest(Problem(message, "spec"))
    canonical: dict[str, Any] = msgspec.json.decode(encoded)  # This turns tuples into lists, as in a stored spec.
    _check_version(canonical, type_info(kind.spec_type), cluster_version, "spec")
    return canonical


def _convert(spec: dict[str, Any], kind: ResourceKind[Any]) -> tuple[dict[str, Any], object]:
    """Return a spec with its quantities in their stored form, and as its type.

    msgspec stops at the first wrong field, so that field is removed to find the next one.

    Raises:
        InvalidRequest: with one problem for each wrong field, up to MAX_WRONG_FIELDS.
    """
    problems: list[Problem] = []
    remaining = dict(spec)
    while len(problems) < MAX_WRONG_FIELDS:
        try:
            parsed = parse_spec(remaining, kind.spec_type)
            typed = msgspec.convert(parsed, kind.spec_type)
        except msgspec.ValidationError as error:
            problem = explain(error, kind.schema)
            name = re.split(r"[.\[]", problem.field)[0]
            # A check across fields, or a missing field, can be a mere consequence of an earlier problem.
            is_about_value = name in remaining and (name not in kind.schema["properties"] or " - at `$" in str(error))
            if is_about_value or not problems:
                problems.append(_with_advice(problem, spec, kind))
            if not is_about_value:
                break
            del remaining[name]
        else:
            if not problems:
                return parsed, typed
            break
    raise InvalidRequest(*problems)


def _with_advice(problem: Problem, spec: Mapping[str, Any], kind: ResourceKind[Any]) -> Problem:
    """Add what the kind knows about a mistake, and make the field relative to the document."""
    message, path = problem
    if path in kind.field_hints and path not in kind.schema["properties"]:
        message = f"unknown field; {kind.field_hints[path]}"
    elif kind.max_per_project and path == "project":
        message += "; put `project` next to `kind` and `name`, outside the spec"
    elif kind.max_per_project and path == "repositories" and path not in spec:
        message += ", unless the document names a project; ** selects all repositories"
    elif message == "unknown field":
        message += f"; `meridian explain {kind.name}` lists the fields"
    return Problem(message, f"spec.{path}".rstrip("."))


def is_secret_reference(value: object) -> bool:
    """Return whether a field's value has the form `{from_env: NAME}` or `{from_file: PATH}`."""
    return isinstance(value, dict) and ("from_env" in value or "from_file" in value)


def _clean_text(spec: dict[str, Any], kind: ResourceKind[Any]) -> dict[str, Any]:
    """Remove what comes along with a secret or a CA from a file. Refuse a secret that has not been filled in."""
    cleaned = dict(spec)
    for name, value in spec.items():
        is_secret = name in kind.secret_fields
        if is_secret_reference(value):
            rule = "only the CLI reads them; give the value" if is_secret else "this is not a secret field"
            raise InvalidRequest(Problem(f"from_env and from_file are refused, because {rule}", f"spec.{name[:80]}"))
        if not isinstance(value, str):
            continue

        if name == "ca_certificate":
            cleaned[name] = ascii_pem(value) or value  # Text without any ASCII must be refused, and not dropped.
        if is_secret:
            cleaned[name] = clean_secret(value)
        if is_secret and value and not cleaned[name].strip():
            raise InvalidRequest(Problem('the secret is blank; to remove it, write ""', f"spec.{name}"))
        if is_secret and is_placeholder(cleaned[name]):
            message = "the secret is only a placeholder, which nothing replaces; write {from_env: NAME} or the value"
            raise InvalidRequest(Problem(message, f"spec.{name}"))
    return cleaned


def _written_fields(value: object, written: Any) -> Any:
    """Convert a typed value to JSON values. Each Struct keeps the fields that it has in `written`, its source."""
    if isinstance(value, msgspec.Struct):
        fields = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        return {name: _written_fields(field, written[name]) for name, field in fields if name in written}
    if isinstance(value, tuple | list):
        return list(map(_written_fields, value, written, strict=True))
    return msgspec.to_builtins(value, order="deterministic")


def _check_version(value: object, expected: inspect.Type, cluster_version: int, path: str) -> None:
    """Refuse a field, at any depth of a stored spec, that a member of the previous release could not decode."""
    match expected, value:
        case inspect.Metadata(), _:
            version = (expected.extra_json_schema or {}).get("x-since", 0)
            if version > cluster_version:
                raise InvalidRequest(
                    Problem(_needs_upgrade(path.removeprefix("spec."), version, cluster_version), path)
                )
            _check_version(value, expected.type, cluster_version, path)
        case inspect.UnionType(), _:
            for variant in expected.types:
                _check_version(value, variant, cluster_version, path)
        case inspect.StructType(), dict():
            _check_new_values(msgspec.convert(value, expected.cls), cluster_version, path)
            for field in expected.fields:
                if field.encode_name in value:
                    field_path = f"{path}.{spec_field_name(field.encode_name)}"
                    _check_version(value[field.encode_name], field.type, cluster_version, field_path)
        case inspect.CollectionType(), list():
            for index, entry in enumerate(value):
                _check_version(entry, expected.item_type, cluster_version, f"{path}[{index}]")
        case inspect.DictType(), dict():
            for key, entry in value.items():
                _check_version(entry, expected.value_type, cluster_version, f"{path}.{key}")


def _check_new_values(section: object, cluster_version: int, path: str) -> None:
    new_values = section.new_values() if isinstance(section, ResourceSpec) else {}
    for name, version in new_values.items():
        if version > cluster_version:
            message = _needs_upgrade(f"this value of {name}", version, cluster_version)
            raise InvalidRequest(Problem(message, f"{path}.{name}"))


def _check_project_is_allowed(kind: ResourceKind[Any]) -> None:
    if not kind.max_per_project:
        message = "this kind is cluster-wide, and cannot belong to a project; an administrator applies it without one"
        raise InvalidRequest(Problem(message, "project"))


def _check_within_project(globs: Sequence[str], project: str) -> None:
    if not globs:  # For some kinds, an empty list selects everything.
        raise InvalidRequest(Problem("leave this field out to select the whole project", "spec.repositories"))
    for glob in globs:
        if not is_within(glob, project):
            message = f"{glob} is outside the project; each pattern must start with {project}/"
            raise InvalidRequest(Problem(message, "spec.repositories"))


def similar_name(name: str, known: Iterable[str]) -> str | None:
    """Return the known name of which `name` may be a misspelling, or None.

    Both must start alike, because another start often reverses the meaning, as in `except_tags` and `max_regions`.
    """
    candidates = [candidate for candidate in known if candidate[:2].lower() == name[:2].lower()]
    similar = difflib.get_close_matches(name, candidates, n=1)
    return similar[0] if similar else None


def find_kind[K](text: str, kinds: Mapping[str, K]) -> K:
    """Return the kind that a user has named, in any case, in the plural, or with hyphens or underscores.

    Raises:
        NotFound: there is no such kind.
    """
    for name, kind in kinds.items():
        if _normalized(name) == _normalized(text):
            return kind
    raise NotFound(unknown_kind_message(text, kinds))


def unknown_kind_message(text: str, names: Iterable[str]) -> str:
    """Return the error message for an unknown kind, with the most similar names."""
    by_normalized = {_normalized(name): name for name in sorted(names)}
    subject = re.sub("(?<=.)(rule|policy)$", "", _normalized(text))
    containing = [name for name in by_normalized if subject and subject in name]
    similar = containing or difflib.get_close_matches(_normalized(text), by_normalized, cutoff=0.75)
    if not similar:
        return f"unknown kind {text!r}; `meridian explain` lists the kinds"
    return f"unknown kind {text!r}; did you mean {' or '.join(by_normalized[name] for name in similar)}?"


def _normalized(kind_name: str) -> str:
    """Return the name of a kind in lowercase, in the singular, and without separators."""
    letters = re.sub("[-_ ]", "", kind_name.lower())
    return re.sub("ies$", "y", letters).removesuffix("s")


def explain(error: msgspec.ValidationError, schema: Mapping[str, Any]) -> Problem:
    """Convert a msgspec error into a message and the path of the field. `schema` is the JSON Schema of the value.

    The message contains a field's value only if the field is a duration or a size, because others may be secrets.
    """
    located = _LOCATION.fullmatch(str(error))
    assert located
    message = located[1]
    path = (located[2] or "")[:300]
    fields = schema.get("properties", {})

    if match := _FIELD_ERROR.fullmatch(message):
        name = match[2][:80]
        similar = None if path else similar_name(name, fields)
        unknown = f"unknown field; did you mean {similar}?" if similar else "unknown field"
        message = unknown if match[1] == "contains unknown" else "this field is required"
        return Problem(message, f"{path}.{name}".lstrip("."))

    if "datetime" in message:
        return Problem("expected a date such as 2027-06-30, or a time such as 2027-06-30T12:00:00Z", path)
    if match := _TYPE_ERROR.fullmatch(message):
        expected, given = match.groups()
        return Problem(f"expected {expected}, got {given}; {_type_advice(expected, given)}", path)
    if "matching regex" in message:
        return Problem(_expected_format(message, schema), path)
    if message.startswith("Invalid enum value"):
        choices = _choices(schema, path.rpartition(".")[2])
        if choices:
            return Problem(f"expected {' or '.join(choices)}", path)

    first_word = message.partition(" ")[0]  # The message of a `__post_init__` check starts with the name of a field.
    if first_word in fields and not path:
        return Problem(message, first_word)
    if first_word.istitle():  # The name of a kind, such as ReplicationRule, keeps its capitals.
        message = f"{message[0].lower()}{message[1:]}"
    return Problem(message[:300].replace("`", ""), path)


def _type_advice(expected: str, given: str) -> str:
    """Return what to write in place of a value of the wrong type. The arguments are msgspec's names of the types."""
    if given == "null":
        return "give a value, or leave the field out"
    first_type, _, _ = expected.partition(" | ")
    if first_type == "str" and given in ("int", "float", "bool"):
        return "put the value in quotes"
    return _ADVICE_BY_TYPE.get(first_type, "`meridian explain` describes the field")


def _expected_format(message: str, schema: object) -> str:
    """Describe the values that match the regular expression which a msgspec error quotes."""
    strings = [string for string in _strings_with_pattern(schema) if repr(string["pattern"]) in message]
    examples = next((string["examples"] for string in strings if "examples" in string), None)
    expected = f"expected a value such as {' or '.join(examples)}" if examples else "invalid format"
    if rule := next((string["x-rule"] for string in strings if "x-rule" in string), None):
        return f"{expected}; {rule}"
    is_glob = any(string.get("format") == "glob" for string in strings)
    return f"{expected}; {CLASS_ADVICE}" if is_glob else expected


def _strings_with_pattern(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict) and isinstance(schema.get("pattern"), str):
        yield schema
    for child in _children(schema):
        yield from _strings_with_pattern(child)


def _choices(schema: object, field: str) -> list[str]:
    """Return the values that a JSON Schema allows for the first field of this name that is an enumeration."""
    field_schema = schema.get(field) if isinstance(schema, dict) else None
    if isinstance(field_schema, dict) and "enum" in field_schema:
        return [str(choice) for choice in field_schema["enum"] if choice != ""]
    for child in _children(schema):
        if choices := _choices(child, field):
            return choices
    return []


def _children(schema: object) -> Iterable[object]:
    if isinstance(schema, dict):
        return schema.values()
    return schema if isinstance(schema, list) else ()


def _needs_upgrade(subject: str, version: int, cluster_version: int) -> str:
    """Return the error message for something that needs a higher cluster version."""
    return (
        f"{subject} needs cluster version {version}, but the cluster is at version {cluster_version}; "
        "see `meridian node list`"
    )
