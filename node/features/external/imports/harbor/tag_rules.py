"""The conversion of retention and immutability rules. The result never removes a tag or image that Harbor would keep.

In each repository that an enabled retention rule selects, Harbor deletes every artifact that no rule retains and that
has no immutable tag. Each rule therefore becomes a policy that keeps the same images, and one more policy removes the
rest. A rule without an equivalent becomes a policy that keeps everything that the rule might retain.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model import globs
from consensus.model.history import DAY_SECONDS, MAX_SECONDS
from consensus.model.projects import repositories_of
from consensus.model.rules import RETENTION_KIND, TAG_RULE_KIND
from node.config.unit_fields import format_spec
from node.features.external.imports.harbor.draft import Draft, Unconvertible
from node.features.external.imports.harbor.model import HarborRule, RetentionTrigger, RuleSelector
from node.features.external.imports.harbor.patterns import MAX_GLOBS, InexactPattern, repository_globs, tag_globs
from node.features.external.imports.harbor.settings import ProjectExport
from node.features.lifecycle.retention.kinds import RetentionPolicy
from node.units import format_size

Spec = dict[str, Any]

# Harbor may treat these tags of cosign as images of their own, and keep them after their subject is gone.
ATTESTATION_TAGS = ("sha256-*.att", "sha256-*.sbom")

PULLED_DAYS = "nDaysSinceLastPull"
COUNTS_BY_PULL = ("latestPulledN", "latestActiveK")

_PUSHED_DAYS = "nDaysSinceLastPush"
_KEEP_FIELDS = {  # The field for each template, and the factor for its parameter.
    "latestPushedK": ("keep_last", 1),
    _PUSHED_DAYS: ("keep_younger_than_seconds", DAY_SECONDS),
    PULLED_DAYS: ("keep_pulled_within_seconds", DAY_SECONDS),
}
_KEEP_EVERYTHING = {"keep_tags": ["*"]}


class TagRuleConverter:
    """Converts the rules of one project, whose name in Meridian is `target`."""

    def __init__(self, draft: Draft, export: ProjectExport, target: str) -> None:
        self._draft = draft
        self._export = export
        self._target = target

    def convert(self) -> None:
        """Add the immutability rules and the retention policies."""
        is_protected = self._convert_immutability()
        retention = self._export.retention
        rules = dict(enumerate(retention.rules if retention else (), 1))
        for number, rule in rules.items():
            if rule.disabled:
                self._note(f"retention rule {number}", "it is disabled")
        enabled = {number: rule for number, rule in rules.items() if not rule.disabled}
        if not (retention and enabled):
            return

        if not is_protected:
            reason = "it could remove immutable tags, whose rules are missing"
        elif retention.algorithm != "or":
            reason = f"its algorithm {retention.algorithm!r} is unknown"
        else:
            try:
                policies = self._retention_policies(enabled, self._interval_seconds(retention.trigger))
                self._draft.add_all(RETENTION_KIND, policies, self._target)
            except (Unconvertible, InexactPattern) as error:
                reason = str(error)
            else:
                return
        self._draft.ask(self._export.name, "retention policy", f"{reason}. The project gets no policies")

    def _note(self, setting: str, text: str) -> None:
        self._draft.note(self._export.name, setting, text)

    def _keeps_more(self, setting: str, reason: str, advice: str = "") -> None:
        """Report that Meridian removes less than Harbor. That needs a decision if the project has a quota."""
        if self._target in self._draft.projects_with(RETENTION_KIND):
            return  # The run that created the policies has reported it, and they may have been edited since.

        limit_bytes = self._export.limit_bytes
        if limit_bytes is None:
            self._note(setting, f"{reason}. {advice}".removesuffix(". "))
            return
        text = (
            f"{reason}. PUSHES WILL FAIL once the project has filled its quota of {format_size(limit_bytes)}. {advice}"
        )
        self._draft.ask(self._export.name, setting, text.removesuffix(". "))

    def _convert_immutability(self) -> bool:
        """Add the immutability rules, and return whether they protect every tag that Harbor protects."""
        if self._export.immutability is None:
            return False

        specs = []
        for number, rule in enumerate(self._export.immutability, 1):
            setting = f"immutability rule {number}"
            if rule.disabled:
                self._note(setting, "it is disabled")
                continue
            spec = self._immutability_rule(setting, rule)
            if spec["repositories"] and spec["immutable"]:
                specs.append((f"harbor-rule-{number}", spec))
            else:
                self._note(setting, "its patterns match no valid name")

        try:
            self._draft.add_all(TAG_RULE_KIND, specs, self._target)
        except Unconvertible as error:
            text = f"{error}. The project's tags are NOT protected until you add rules"
            self._draft.ask(self._export.name, "immutability rules", text)
            return False
        return True

    def _immutability_rule(self, setting: str, rule: HarborRule) -> Spec:
        """Return a rule that protects at least the same tags. Harbor uses only the first selector of each type."""
        spec: Spec = {"repositories": [repositories_of(self._target)], "tags": ["*"]}
        try:
            spec |= _tag_fields(rule.tag_selectors[:1])
        except (Unconvertible, InexactPattern) as error:
            self._draft.ask(self._export.name, setting, f"{error}, so the rule now protects all tags")
        spec["immutable"] = spec.pop("tags")

        try:
            spec["repositories"] = self._qualified(_scope_globs(rule.scope_selectors.get("repository", [])[:1]))
        except (Unconvertible, InexactPattern) as error:
            text = f"{error}, so the rule now applies to the whole project. List the repositories"
            self._draft.ask(self._export.name, setting, text)
        return spec

    def _retention_policies(self, rules: dict[int, HarborRule], interval_seconds: int) -> list[tuple[str, Spec]]:
        scopes = self._scopes(rules)
        policies = []
        for number, rule in rules.items():
            if keep := self._keep_fields(number, rule):
                policies.append((f"harbor-rule-{number}", scopes[number], keep))

        rest: Spec = {"per_image": True, "keep_younger_than_seconds": DAY_SECONDS, "keep_tags": ATTESTATION_TAGS}
        rest["remove_untagged_after_seconds"] = self._untagged_seconds(rules)
        selected = sorted({glob for scope in scopes.values() for glob in scope})
        policies.append(("harbor-remove-the-rest", selected, rest))

        specs = []
        for name, scope, fields in policies:
            for start in range(0, len(scope), MAX_GLOBS):
                repositories = self._qualified(scope[start : start + MAX_GLOBS])
                spec = {"repositories": repositories, "interval_seconds": interval_seconds, **fields}
                specs.append((name, format_spec(spec, RetentionPolicy)))
        return specs

    def _scopes(self, rules: dict[int, HarborRule]) -> dict[int, list[str]]:
        """Return the repositories of each rule, as globs if that is possible for all rules, and otherwise as names.

        With a mixture, a new repository would get only some of the rules that keep its images.
        """
        selectors = {number: rule.scope_selectors.get("repository", []) for number, rule in rules.items()}
        with suppress(Unconvertible):
            return {number: _scope_globs(scope) for number, scope in selectors.items()}

        if self._export.repositories is None:
            raise Unconvertible("a rule excludes repositories, and their list is missing")
        names = sorted(repository.name.partition("/")[2] for repository in self._export.repositories)
        scopes = {number: _selected_names(scope, names) for number, scope in selectors.items()}
        reason = "a rule excludes repositories, so the policies name the current ones. New ones have no retention"
        self._keeps_more("retention policy", reason)
        return scopes

    def _keep_fields(self, number: int, rule: HarborRule) -> Spec:
        """Return the fields of a policy that keeps at least the tagged images that a rule retains, or {} for none."""
        setting = f"retention rule {number}"
        try:
            tags = _tag_fields(rule.tag_selectors)
            amount = _amount(rule)
        except (Unconvertible, InexactPattern) as error:
            self._keeps_more(setting, f"{error}, so all tags of the rule's repositories are kept")
            return _KEEP_EVERYTHING

        if not tags["tags"] or amount == 0:
            return {}
        if rule.template in _KEEP_FIELDS:
            field, factor = _KEEP_FIELDS[rule.template]
            if amount * factor <= MAX_SECONDS:
                return {"per_image": True, field: amount * factor, **tags}
            self._note(setting, "its period is longer than ten years, so all of the rule's tags are kept")

        if rule.template in COUNTS_BY_PULL:
            reason = "Meridian cannot count images by their last pull, so all of the rule's tags are kept"
            advice = (
                f"To keep only the images in use, run {self._edit_command(f'harbor-rule-{number}')}, rename "
                "`keep_tags` to `tags`, and add the lines `per_image: true` and `keep_pulled_within: 30d`"
            )
            self._keeps_more(setting, reason, advice)
        return {"keep_tags": tags["tags"], "except_tags": tags.get("except_tags", ())}

    def _untagged_seconds(self, rules: dict[int, HarborRule]) -> int | None:
        """Return an age from which no rule retains an untagged image, or None if there is no such age."""
        seconds = DAY_SECONDS
        for number, rule in rules.items():
            try:
                tags = _tag_fields(rule.tag_selectors)
                amount = _amount(rule)
            except Unconvertible, InexactPattern:
                return None

            if not _selects_untagged(rule.tag_selectors[0]):
                continue
            # The last-pull rule of any policy also protects untagged images, if the rule has become a policy.
            has_pull_rule = rule.template == PULLED_DAYS and bool(tags["tags"]) and amount > 0
            if rule.template != _PUSHED_DAYS and not has_pull_rule:
                reason = "it retains some untagged images, so the project keeps all of them"
                command = self._edit_command("harbor-remove-the-rest")
                advice = f"To remove them, run {command} and add the line `remove_untagged_after: 7d`"
                self._keeps_more(f"retention rule {number}", reason, advice)
                return None
            seconds = max(seconds, amount * DAY_SECONDS)
        return seconds if seconds <= MAX_SECONDS else None

    def _interval_seconds(self, trigger: RetentionTrigger) -> int:
        """Return an interval that is no shorter than that of a schedule, or 0 for runs on request."""
        schedule = str(trigger.settings.get("cron") or "").split()  # Its fields start with the second.
        if trigger.kind != "Schedule" or not schedule:
            return 0

        match [field.replace("?", "*") for field in schedule[3:]]:
            case ["*", "*", "*"]:
                return DAY_SECONDS
            case ["*", "*", _]:
                return 7 * DAY_SECONDS
        self._keeps_more("retention schedule", "it has no fixed interval, so the policies run only on request")
        return 0

    def _edit_command(self, policy: str) -> str:
        return f"`meridian edit {RETENTION_KIND} {self._target}/{policy}`"

    def _qualified(self, names: list[str]) -> list[str]:
        return [f"{self._target}/{name}" for name in names]


def _amount(rule: HarborRule) -> int:
    """Return the number of images or days of a retention rule, or 1 if it needs none. Raises Unconvertible."""
    if rule.action != "retain" or rule.template not in ("always", *_KEEP_FIELDS, *COUNTS_BY_PULL):
        raise Unconvertible(f"the rule {rule.action} {rule.template} is unknown")
    amount = rule.params.get(rule.template) if rule.template in _KEEP_FIELDS else 1
    if type(amount) is not int or amount < 0:
        raise Unconvertible("the rule has no valid number")
    return amount


def _tag_fields(selectors: list[RuleSelector]) -> Spec:
    """Return `tags` and `except_tags` for a rule's selectors. Raises Unconvertible or InexactPattern."""
    match selectors:
        case [RuleSelector(kind="doublestar", decoration="matches", pattern=pattern)]:
            return {"tags": tag_globs(pattern)}
        case [RuleSelector(kind="doublestar", decoration="excludes", pattern=pattern)]:
            return {"tags": ("*",), "except_tags": tag_globs(pattern)}
    raise Unconvertible("the rule does not select tags by one pattern")


def _selects_untagged(selector: RuleSelector) -> bool:
    """Return whether a selector takes untagged artifacts. With `excludes`, "untagged" means that it excludes them."""
    try:
        extras = msgspec.json.decode(selector.extras, type=dict[str, bool])
    except DECODE_ERRORS:
        return True
    if extras.keys() - {"untagged"}:  # Go would also accept another spelling of the key.
        return True
    return extras.get("untagged", False) == (selector.decoration == "matches")


def _scope_globs(selectors: list[RuleSelector]) -> list[str]:
    """Return the globs for a rule's repositories within the project. Raises Unconvertible or InexactPattern."""
    match selectors:
        case []:
            return ["**"]
        case [RuleSelector(kind="doublestar", decoration="repoMatches", pattern=pattern)]:
            return list(repository_globs(pattern))
    raise Unconvertible("globs cannot exclude repositories")


def _selected_names(selectors: list[RuleSelector], names: list[str]) -> list[str]:
    """Return the repositories that pass all selectors. Raises Unconvertible or InexactPattern."""
    for selector in selectors:
        if selector.kind != "doublestar" or selector.decoration not in ("repoMatches", "repoExcludes"):
            raise Unconvertible(f"the selector {selector.kind} {selector.decoration} is unknown")
        patterns = repository_globs(selector.pattern)
        names = [name for name in names if globs.matches(patterns, name) == (selector.decoration == "repoMatches")]
    return names
