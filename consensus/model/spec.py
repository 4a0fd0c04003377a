"""The base type of resource specs."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from consensus.model.globs import END
from consensus.model.projects import PROJECT_PATTERN

NAME_RULE = Meta(
    extra_json_schema={"x-rule": 'use only letters, digits, ".", "_" and "-", and start with a letter or a digit'}
)
"""Annotates a name with the rule that an error states if the name does not match its pattern."""

ResourceName = Annotated[
    str,
    Meta(min_length=1, max_length=63, pattern=f"^[A-Za-z0-9][A-Za-z0-9._-]*{END}", examples=["team-releases"]),
    NAME_RULE,
]

CLUSTER_WIDE_ONLY = Meta(extra_json_schema={"x-cluster-wide": True})
"""Annotates a field that is refused or has no effect in a project, so that a project's form leaves it out."""


def since(version: int) -> Meta:
    """Annotate a spec field that was added to a released kind. It is rejected below that cluster version."""
    return Meta(extra_json_schema={"x-since": version})


def choices_from(source: Literal["regions", "roles", "subjects", "events"]) -> Meta:
    """Annotate a text, or a list of texts, with the values that the console offers for it. Others remain valid."""
    return Meta(extra_json_schema={"x-choices": source})


class ResourceSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The base class of the spec of every resource kind.

    A spec is stored as JSON with only the fields that its document has, so a released default must never change. A
    stored field may have its default value, so code that reads the JSON must test values, and not their presence.
    `__post_init__` may raise ValueError to reject a spec whose fields contradict each other.
    """

    def new_values(self) -> dict[str, int]:
        """Return the cluster version that each released field needs, if earlier releases reject its value here."""
        return {}


QualifiedName = Annotated[
    str,
    Meta(max_length=127, pattern=f"^({PROJECT_PATTERN}/)?[A-Za-z0-9][A-Za-z0-9._-]{{0,62}}{END}"),
    Meta(examples=["team-releases", "payments/releases"]),
    NAME_RULE,
]
"""The name under which a resource is stored: `NAME`, or `PROJECT/NAME` if it belongs to a project."""
