"""The check of a change to a tag, which the state machine and its readers share."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest
from consensus.model.rules import COSIGN_SUFFIXES, TagChange, TagRules, Violation, attachment_subject
from consensus.state.read import reachability
from consensus.state.read.rows import repository_id_of
from consensus.system import sqlite

_CURRENT_TARGET = "SELECT digest FROM tags CROSS JOIN contents ON id = content WHERE repository = ? AND name = ?"


class ChangedTag(NamedTuple):
    """A change to a tag. `target` is the manifest that it gets, if known, and `source` a repository that has it."""

    repository: str
    name: str
    change: TagChange
    target: Digest | None = None
    source: str = ""


def check_digest_tag(connection: sqlite.Connection, rules: TagRules, tag: ChangedTag) -> Violation | None:
    """Return the first rule that forbids a change to a tag of the form `sha256-<hex>`, with or without a suffix.

    A target that the repository does not have yet is assumed to be an attachment. The state machine stores a manifest
    before it sets a tag, so only the early checks of gateways make this assumption.
    """
    repository = repository_id_of(connection, tag.repository)
    source = repository_id_of(connection, tag.source) if tag.source else repository
    row = connection.execute(_CURRENT_TARGET, (repository, tag.name)).fetchone()
    current = row[0] if row else None
    target = tag.target.packed if tag.target else None
    return rules.check_tag(
        tag.repository,
        tag.name,
        tag.change,
        holds_attachment=is_exempt(connection, repository, tag.name, current),
        gets_attachment=is_exempt(connection, source, tag.name, target),
    )


def is_exempt(connection: sqlite.Connection, repository: int | None, tag: str, target: bytes | None) -> bool:
    """Return whether a tag with the packed digest `target` is one of cosign's tags, or has a list of referrers."""
    subject = attachment_subject(tag)
    if subject is None or target == subject.packed:
        return False
    suffix = tag.removeprefix(f"sha256-{subject.hex}")
    if suffix:
        return suffix in COSIGN_SUFFIXES
    return target is None or not reachability.is_ordinary_image(connection, repository, tag, target)
