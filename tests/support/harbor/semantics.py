"""A model of Harbor's decisions, written from its source code. It shares no code with the conversion."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]

_GUEST = {"list", "pull"}
ROLE_ACTIONS = {
    1: _GUEST | {"push", "delete", "grant", "audit"},
    2: _GUEST | {"push"},
    3: _GUEST,
    4: _GUEST | {"push", "delete"},
    5: _GUEST,
}


def matches(pattern: str, name: str) -> bool:
    """Match a doublestar pattern whose braces contain no slash."""
    segments = (pattern or "**").split("/")
    expression = ""
    for position, segment in enumerate(segments, 1):
        is_last = position == len(segments)
        if segment == "**":
            expression += ".+" if is_last else "(?:[^/]+/)*"
            continue
        replacements = {"*": "[^/]*", "?": "[^/]", "{": "(?:", "}": ")", ".": r"\.", "^": "^/"}
        replacements[","] = "|" if "{" in segment else ","
        expression += "".join(replacements.get(character, character) for character in segment)
        expression += "" if is_last else "/"
    return bool(re.fullmatch(expression, name))


@dataclass(frozen=True)
class Artifact:
    """The ages are in days. `tags` has the age of each tag."""

    digest: str
    age: float
    tags: dict[str, float]
    pull_age: float

    @property
    def push_age(self) -> float:
        return min(self.age, *self.tags.values()) if self.tags else self.age


def _in_scope(rule: Json, repository: str) -> bool:
    selectors = rule["scope_selectors"]["repository"]
    is_selected = all(matches(one["pattern"], repository) == (one["decoration"] == "repoMatches") for one in selectors)
    return is_selected and not rule.get("disabled")


def selects(selector: Json, tags: list[str]) -> bool:
    is_match = selector["decoration"] == "matches"
    if tags:
        return any(matches(selector["pattern"], tag) == is_match for tag in tags)
    untagged = json.loads(selector["extras"]).get("untagged", False) if selector["extras"] else is_match
    return bool(untagged if is_match else not untagged)


def is_immutable(rules: list[Json], repository: str, tag: str) -> bool:
    return any(_in_scope(rule, repository) and selects(rule["tag_selectors"][0], [tag]) for rule in rules)


def deleted(retention: list[Json], immutability: list[Json], repository: str, artifacts: list[Artifact]) -> set[str]:
    """Return the digests that a retention run deletes from a repository, whose name is without the project."""
    rules = [rule for rule in retention if _in_scope(rule, repository)]
    if not rules:
        return set()

    retained = [one for one in artifacts if any(is_immutable(immutability, repository, tag) for tag in one.tags)]
    for rule in rules:
        selected = [one for one in artifacts if all(selects(test, list(one.tags)) for test in rule["tag_selectors"])]
        amount = rule["params"].get(rule["template"])
        match rule["template"]:
            case "always":
                retained += selected
            case "latestPushedK":
                retained += sorted(selected, key=lambda one: one.push_age)[:amount]
            case "latestPulledN":
                retained += sorted(selected, key=lambda one: one.pull_age)[:amount]
            case "nDaysSinceLastPush":
                retained += [one for one in selected if one.push_age <= amount]
            case "nDaysSinceLastPull":
                retained += [one for one in selected if one.pull_age <= amount]
    return {one.digest for one in artifacts} - {one.digest for one in retained}


def robot_actions(robot: Json, project: str, now_seconds: int) -> set[str]:
    """Return what a robot may do with the images of a private project, by Meridian's names for the actions."""
    if robot["disable"] or -1 != robot["expires_at"] <= now_seconds:
        return set()

    allowed = set[tuple[str, str]]()
    denied = set[tuple[str, str]]()
    for permission in robot["permissions"]:
        if permission["kind"] == "project" and permission["namespace"] in (project, "*"):
            for access in permission["access"]:
                names = denied if access.get("effect") == "deny" else allowed
                names.add((access["resource"], access["action"]))
                if access["action"] == "push" and robot["level"] == "project":
                    allowed.add((access["resource"], "pull"))

    effective = allowed - denied
    actions = {action for resource, action in effective if resource == "repository"}
    return actions | ({"delete"} if ("artifact", "delete") in effective else set())
