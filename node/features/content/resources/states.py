"""Reads resources together with their states, such as the usage of a quota, for `meridian get`.

A kind names the operation that reports its states (see `StateSource`), so the client needs no code for each kind.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec.structs import replace

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, RequestFailed
from node.client.output import format_age, printable, warn
from node.features.content.resources import api
from node.features.content.resources.documents import describe_values
from node.schemas.resources import ResourceDocument, StateSource
from node.units import format_size

_IDENTIFYING_FIELDS = ("name", "project", "version")


class States(NamedTuple):
    """The states of the resources of one kind, and the warnings of the operation that has reported them."""

    items: list[dict[str, Any]]
    warnings: list[str]


def read_with_states(
    client: ApiClient, kind: api.KindSummary, project: str, name: str | None
) -> list[ResourceDocument]:
    """Return the resources of a kind, or the one with `name`, with their states.

    A state without a visible resource, such as the usage of a default quota, gives a read-only document with an empty
    spec. States that cannot be read cause only a warning.

    Raises:
        ApiError: the resources cannot be read, and the caller sees no state either.
    """
    documents: list[ResourceDocument] = []
    refusal = None
    try:
        documents = _read_resources(client, kind.name, project, name)
    except ApiError as error:
        if error.problems[0].code not in ("DENIED", "UNKNOWN"):
            raise
        refusal = error

    states = _read_states(client, kind, project)
    found = {(document.project, document.name): document for document in documents}
    for state in states or ():
        key = (state.get("project", ""), state["name"])
        if name is None or key == (project, name):
            without_spec = ResourceDocument(kind.name, state["name"], {}, project=key[0], read_only=True)
            found[key] = replace(found.get(key, without_spec), state=state)

    is_empty_list = name is None and states == []
    if refusal and not found and not is_empty_list:
        raise refusal
    return list(found.values())


def describe_state(document: ResourceDocument) -> list[str]:
    """Return one short text for each field of a state that has a value, unless the spec has the same field.

    A limit, such as `max_tags`, is shown together with the field that it limits.
    """
    state = document.state or {}
    fields = {}
    for name, value in state.items():
        is_empty = value is False or value in (None, "", []) or (name.endswith("_ms") and not value)
        is_shown_elsewhere = name in _IDENTIFYING_FIELDS or name in document.spec or name.startswith("max_")
        if is_empty or is_shown_elsewhere:
            continue

        fields[name] = _readable(name, value)
        limit = state.get("max_" + name.removeprefix("size_").removeprefix("used_"))
        if limit is not None:
            percent = f" ({100 * value // limit}%)" if limit else ""
            fields[name] = f"{fields[name]} of {_readable(name, limit)}{percent}"

    summary = [fields.pop("state")] if "state" in fields else []
    return summary + describe_values(fields)


def _readable(field_name: str, value: Any) -> Any:
    if field_name.endswith("_bytes"):
        return format_size(value)
    return format_age(value) if field_name.endswith(("_since", "_ms")) else value


def _read_resources(client: ApiClient, kind: str, project: str, name: str | None) -> list[ResourceDocument]:
    if name is not None:
        return [client.call(api.get_resource, api.ResourceQuery(kind=kind, name=name, project=project))]
    query = api.ResourcesQuery(kind=kind, project=project, cluster_rules=bool(project))
    return list(client.items(api.list_resources, query))


def _read_states(client: ApiClient, kind: api.KindSummary, project: str) -> list[dict[str, Any]] | None:
    """Return the states and print their warnings. Return None if the kind has none, or they cannot be read."""
    if kind.state is None or (project and not kind.state.takes_project):
        return None

    try:
        states = _fetch_states(client, kind.state, project)
    except (ApiError, RequestFailed) as error:
        is_denied = isinstance(error, ApiError) and error.problems[0].code == "DENIED"
        if not is_denied:
            warn(f"the state is not shown, because it cannot be read: {error.message}")
        return None

    for warning in states.warnings:
        warn(printable(warning))
    return states.items


def _fetch_states(client: ApiClient, source: StateSource, project: str) -> States:
    """Return all pages of the states of a kind. Raises ApiError and RequestFailed."""
    client.timeout = SLOW_TIMEOUT_SECONDS
    query = {"project": project} if project else {}
    states = States([], [])
    while True:
        response = client.request("GET", source.path, list(query.items()), None)
        page = client.decode(response, dict[str, Any])
        states.items.extend(page.get(source.items_field, ()))
        states.warnings.extend(page.get("warnings", ()))
        if page.get("next") is None:
            return states
        query["after"] = page["next"]
