"""Describes each rule of a project in a sentence. Backticks mark code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from consensus.model.projects import repositories_of
from node.console import forms
from node.console.fields import FormField
from node.console.wording import join_words
from node.schemas.resources import ResourceDocument
from node.units import format_count

MAX_LISTED = 6


class RuleText(NamedTuple):
    """The sentence of a rule, which is "" for an unknown kind, and a short text for each setting that it leaves out."""

    sentence: str
    other_settings: list[str]


class _Settings:
    """The spec of a rule. Each method removes a field, so that `remaining` has those that the sentence leaves out."""

    def __init__(self, fields: Sequence[FormField], rule: ResourceDocument, project: str) -> None:
        self.remaining = dict(rule.spec)
        self._fields = {field.name: field for field in fields}
        self._project = project

    def value(self, name: str) -> Any:
        """Return a field's value, or None if the spec does not set it."""
        return self.remaining.pop(name, None)

    def text(self, name: str) -> str:
        """Return a field's value as people write it, such as "30 days", or ""."""
        return forms.describe(self._fields[name], self.value(name))

    def names(self, name: str, conjunction: str = "and") -> str:
        """Return the items of a list as code, such as "`eu` and `us`", or ""."""
        items = [f"`{item}`" for item in self.value(name) or ()]
        if len(items) > MAX_LISTED:
            items = [*items[:MAX_LISTED], f"{len(items) - MAX_LISTED} more"]
        return join_words(items, conjunction)

    def scope(self) -> str:
        """Return a phrase such as " in `team/app`", or "" if the rule covers the whole project."""
        if {"**", repositories_of(self._project)}.intersection(self.remaining.get("repositories", ["**"])):
            self.value("repositories")
            return ""
        return f" in {self.names('repositories')}"


def describe_rule(fields: Sequence[FormField], rule: ResourceDocument, project: str) -> RuleText:
    """Describe a rule of the project, or a cluster-wide rule that applies to it. `fields` are those of its kind."""
    settings = _Settings(fields, rule, project)
    describe = _SENTENCES.get(rule.kind)
    sentence = describe(settings) if describe else ""
    return RuleText(sentence, forms.summarize(fields, settings.remaining))


def _retention(settings: _Settings) -> str:
    scope = settings.scope()
    selects_tags = settings.remaining.get("tags", ["*"])
    has_recency_rule = any(name in settings.remaining for name in _RECENCY_RULES)
    kept = _kept_tags(settings) if selects_tags else []

    sentences = []
    if kept:
        globs = settings.names("tags", "or")
        noun = "tags" if has_recency_rule else "version tags"  # Version rules alone leave other tags in place.
        tags = f"the {noun} that match {globs}" if globs else f"all {noun}"
        sentences.append(f"Remove {tags}{scope}, but keep {join_words(kept)}.")
    if age := settings.text("remove_untagged_after"):
        sentences.append(f"Remove the images{scope} that have had no tag for {age}.")
    if protected := settings.names("keep_tags", "or"):
        sentences.append(f"Never remove the tags{scope} that match {protected}.")
    if exceptions := settings.names("except_tags", "or"):
        sentences.append(f"The policy neither removes nor protects the tags that match {exceptions}.")
    return " ".join(sentences)


def _kept_tags(settings: _Settings) -> list[str]:
    kept = []
    if count := settings.value("keep_last"):
        noun = "image" if settings.value("per_image") else "tag"
        kept.append(f"the newest {noun if count == 1 else format_count(count, noun)} of each repository")
    if age := settings.text("keep_younger_than"):
        kept.append(f"those set within {age}")
    if age := settings.text("keep_pulled_within"):
        kept.append(f"those pulled or set within {age}")

    versions = []
    for name, noun in (("keep_majors", "major"), ("keep_minors", "minor"), ("keep_patches", "patch")):
        if count := settings.value(name):
            versions.append(f"{count} {noun}")
    if versions:
        kept.append(f"the highest versions ({', '.join(versions)})")
    return kept


def _tag_rule(settings: _Settings) -> str:
    scope = settings.scope()
    sentences = []
    if immutable := settings.names("immutable", "or"):
        exceptions = settings.names("except_tags")
        exempt = f", except for {exceptions}," if exceptions else ""
        changes = [verb for name, verb in _TAG_CHANGES.items() if not settings.value(name)]
        effect = f"cannot be {join_words(changes, 'or')}" if changes else "can still be moved and deleted"
        sentences.append(f"The tags{scope} that match {immutable}{exempt} {effect}.")

    allowed = ["be a version such as 1.2.3"] if settings.value("allow_versions") else []
    if globs := settings.names("allow", "or"):
        allowed.append(f"match {globs}")
    if allowed:
        sentences.append(f"A new tag{scope} must {' or '.join(allowed)}.")
    if globs := settings.names("deny", "or"):
        sentences.append(f"A new tag{scope} must not match {globs}.")
    return " ".join(sentences)


def _admission(settings: _Settings) -> str:
    faults = []
    if settings.value("require_signature") is not None:
        faults.append("lack a trusted signature")
    if settings.value("require_provenance") is not None:
        faults.append("lack trusted build provenance")
    if (limit := settings.value("vulnerabilities")) is not None:
        severity = limit.get("deny_severity", "critical")
        faults.append(f"have a {severity}{'' if severity == 'critical' else ' or worse'} vulnerability")
        if limit.get("unscanned", "deny") == "deny":
            faults.append("have not been scanned")
        if options := {name: value for name, value in limit.items() if name not in ("deny_severity", "unscanned")}:
            settings.remaining["vulnerabilities"] = options
    if digests := settings.value("blocked_digests"):
        faults.append(f"are on a list of {format_count(len(digests), 'digest')}")
    if blocks := settings.value("blocks"):
        faults.append(f"are on a list of {format_count(len(blocks), 'blocked image')}")
    if expression := settings.value("expression"):
        faults.append(f"do not satisfy `{expression}`")

    verb = "Warn about" if settings.value("mode") == "warn" else "Block"
    return f"{verb} the images{settings.scope()} that {join_words(faults, 'or')}." if faults else ""


def _replication(settings: _Settings) -> str:
    scope = settings.scope()
    regions = settings.names("regions") or "every region"
    if settings.value("mode") == "prefetch":
        return f"Copy new images{scope} to {regions} if similar ones are usually pulled there."

    tags = settings.names("tags", "or")
    images = f"the images tagged {tags}" if tags else "every image"
    if types := settings.names("types", "or"):
        images += f" of the type {types}"
    if platforms := settings.names("platforms"):
        images += f" for {platforms}"
    if count := settings.value("min_regions"):
        regions = f"{count} of {regions}"
    return f"Copy {images}{scope} to {regions}."


def _durability(settings: _Settings) -> str:
    sentence = f"Store each layer{settings.scope()} in at least {format_count(settings.value('copies'), 'region')}."
    return f"{sentence} A push waits for the copies." if settings.value("wait_on_push") else sentence


def _residency(settings: _Settings) -> str:
    scope = settings.scope()
    sentences = []
    if regions := settings.names("allowed_regions"):
        sentences.append(f"Store and serve the layers{scope} only in {regions}.")
    if regions := settings.names("denied_regions", "or"):
        sentences.append(f"Never store or serve the layers{scope} in {regions}.")
    return " ".join(sentences)


def _quota(settings: _Settings) -> str:
    limits = []
    if size := settings.text("max_bytes"):
        limits.append(size)
    if (count := settings.value("max_tags")) is not None:
        limits.append(format_count(count, "tag"))
    if (count := settings.value("max_repositories")) is not None:
        limits.append(f"{count} {'repository' if count == 1 else 'repositories'}")
    return f"The project can have at most {join_words(limits)}." if limits else ""


def _exception(settings: _Settings) -> str:
    findings = settings.names("vulnerabilities") or "all vulnerabilities"
    if packages := settings.names("packages"):
        findings += f" of {packages}"
    if digests := settings.value("digests"):
        findings += f" in {format_count(len(digests), 'image')}"
    return f"Accept {findings}{settings.scope()} until {settings.value('expires')}."


_RECENCY_RULES = ("keep_last", "keep_younger_than", "keep_pulled_within")
_TAG_CHANGES = {"allow_move": "moved", "allow_delete": "deleted"}
_SENTENCES: dict[str, Callable[[_Settings], str]] = {
    "AdmissionPolicy": _admission,
    "DurabilityRule": _durability,
    "Quota": _quota,
    "ReplicationRule": _replication,
    "ResidencyRule": _residency,
    "RetentionPolicy": _retention,
    "TagRule": _tag_rule,
    "VulnerabilityException": _exception,
}
