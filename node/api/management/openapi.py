"""The OpenAPI 3.1 document of the management API, generated from the operations and the resource kinds."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

import msgspec

from consensus.version import RELEASE
from node.config.unit_fields import allow_units
from node.errors import (
    InvalidRequest,
    ManagementError,
    NotFound,
    NotLoopback,
    TooLarge,
    TooManyRequests,
    UnsupportedBody,
)
from node.management.operation import Operation
from node.resources.kinds import ResourceKind
from node.schemas.api import ErrorResponse
from node.schemas.resources import ResourceDocument

JSON = "application/json"
EVENT_STREAM = "text/event-stream"

_Json = dict[str, Any]
_SERVER_STATUSES = (400, 408, 414, 429, 431, 500, 503)  # The HTTP server itself can send these for any operation.
_SECURITY_SCHEMES = {
    "basic": {"type": "http", "scheme": "basic"},
    "bearer": {"type": "http", "scheme": "bearer", "description": "A token from /token with the scope registry:api:*."},
}


def openapi_document(operations: Sequence[Operation[Any, Any]], kinds: Sequence[ResourceKind[Any]]) -> _Json:
    """Return the OpenAPI document."""
    types: list[type] = [ErrorResponse, ResourceDocument]
    for operation in operations:
        types += [operation.request_type, operation.response_type]
    schemas, components = msgspec.json.schema_components(types, ref_template="#/components/schemas/{name}")
    references = dict(zip(types, schemas, strict=True))

    # Specs have components of their own, because a response can contain the same type in its stored form.
    spec_types = [kind.spec_type for kind in kinds]
    specs, spec_components = msgspec.json.schema_components(spec_types, ref_template="#/components/schemas/spec.{name}")
    for name, schema in spec_components.items():
        allow_units(schema)
        components[f"spec.{name}"] = schema
    components[ResourceDocument.__name__]["oneOf"] = [
        {"properties": {"kind": {"const": kind.name}, "spec": spec}} for kind, spec in zip(kinds, specs, strict=True)
    ]

    paths: dict[str, _Json] = {}
    for operation in operations:
        described = _describe(operation, components[operation.request_type.__name__], references)
        for parameter in described["parameters"]:
            if parameter["name"] == "kind":
                parameter["schema"] = {"type": "string", "examples": [kind.name for kind in kinds]}
        paths.setdefault(operation.path, {})[operation.method.lower()] = described

    referenced = {
        operation.request_type for operation in operations if operation.has_body and not operation.path_parameters
    }
    inlined = {operation.request_type.__name__ for operation in operations if operation.request_type not in referenced}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Meridian management API",
            "version": RELEASE,
            "description": "Manage a Meridian cluster. Without authentication, only local clients are served.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [*({name: []} for name in _SECURITY_SCHEMES), {}],  # A node may run without authentication.
        "paths": paths,
        "components": {
            "schemas": {name: schema for name, schema in components.items() if name not in inlined},
            "securitySchemes": _SECURITY_SCHEMES,
        },
    }


def _describe(operation: Operation[Any, Any], request: _Json, references: dict[Any, _Json]) -> _Json:
    summary, _, description = (inspect.getdoc(operation.handler) or "").partition("\n\n")
    in_path = operation.path_parameters

    errors: list[type[ManagementError]] = [InvalidRequest, NotLoopback, TooManyRequests, *operation.errors]
    if in_path:
        errors.append(NotFound)
    if operation.has_body:
        errors += [TooLarge, UnsupportedBody]
    statuses = (401, *_SERVER_STATUSES, *(error.status for error in errors))
    responses = {status: {JSON: {"schema": references[ErrorResponse]}} for status in statuses}
    responses[operation.status] = {JSON: {"schema": references[operation.response_type]}}
    if operation.stream:
        responses[operation.status][EVENT_STREAM] = {"schema": {"type": "string"}}

    described: _Json = {
        "operationId": operation.name,
        "summary": summary,
        "description": description or summary,
        "x-permission": operation.permission.value,
        "parameters": [
            _parameter(name, schema, "path" if name in in_path else "query", required=name in request["required"])
            for name, schema in request["properties"].items()
            if name in in_path or not operation.has_body
        ],
        "responses": {
            str(status): {"description": HTTPStatus(status).phrase, "content": content}
            for status, content in sorted(responses.items())
        },
    }

    if operation.delegated:
        described["x-delegated-permission"] = operation.delegated.value
    if operation.has_body:
        body = references[operation.request_type]
        if in_path:
            properties = {name: schema for name, schema in request["properties"].items() if name not in in_path}
            required = [name for name in request["required"] if properties.get(name)]
            body = {**request, "properties": properties, "required": required}
        described["requestBody"] = {"required": True, "content": {JSON: {"schema": body}}}
    return described


def _parameter(name: str, schema: _Json, location: str, *, required: bool) -> _Json:
    description = schema.get("description", f"The {name}.")
    return {"name": name, "in": location, "required": required, "description": description, "schema": schema}
