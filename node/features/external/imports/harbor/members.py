"""The merge of Harbor's members with the changes that people have made to them in Meridian.

Each run records the roles that Harbor gave in the project's `imported_members`. A subject whose roles in the imported
role bindings differ from that record has been changed in Meridian.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

Roles = Mapping[str, frozenset[str]]  # By subject.

NO_ROLES = frozenset[str]()


class MergedMembers(NamedTuple):
    """The roles to grant, the record for the next run, and the subjects that do not get their roles from Harbor."""

    granted: Roles
    record: Roles
    left_alone: list[str]


def merge_members(harbor: Roles, current: Roles, recorded: Roles | None) -> MergedMembers:
    """Follow Harbor, except for the subjects that were changed in Meridian. Leaving Harbor always ends access.

    `recorded` is None if an earlier run has left no record. A subject that lacks its role may then have lost it here.
    """
    if recorded is None:
        recorded = {**current, **harbor}

    granted = {}
    record = dict(harbor)
    for subject in {*harbor, *current, *recorded}:
        roles = current.get(subject, NO_ROLES)
        is_changed = roles != recorded.get(subject, NO_ROLES)
        has_left_harbor = subject in recorded and subject not in harbor
        granted[subject] = roles if is_changed and not has_left_harbor else harbor.get(subject, NO_ROLES)
        if has_left_harbor and not roles:  # The removal also holds if the subject returns to Harbor.
            record[subject] = recorded[subject]

    left_alone = sorted(subject for subject, roles in granted.items() if roles != harbor.get(subject, NO_ROLES))
    return MergedMembers(granted, record, left_alone)


def roles_by_subject(grants: Iterable[tuple[str, Collection[str]]]) -> Roles:
    """Convert pairs of a role and its subjects."""
    roles = defaultdict[str, frozenset[str]](frozenset)
    for role, subjects in grants:
        for subject in subjects:
            roles[subject] |= {role}
    return dict(roles)


def subjects_by_role(roles: Roles) -> dict[str, list[str]]:
    """Return the sorted subjects of each role."""
    subjects = defaultdict[str, list[str]](list)
    for subject in sorted(roles):
        for role in sorted(roles[subject]):
            subjects[role].append(subject)
    return dict(subjects)
