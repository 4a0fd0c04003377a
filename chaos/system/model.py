"""A sequential model of the registry under the rules of `scenario`. It shares no code with the product.

`Model.allows` judges a response in one state, and `apply_call` gives the state after a successful write.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from chaos.system import scenario
from chaos.system.history import Call, SystemHistory
from chaos.system.scenario import BATCH, CACHE, PRODUCTION, VAULT

Tags = Mapping[str, str]  # The digest of each tag, in the order of the tags' creation.

_PENDING_VERIFICATION = "Retry shortly"
_EXPIRED_IMAGE = "cannot be restored"
# An upload ends if its member is unreachable.
_INTERRUPTING_FAULTS = ("replace", "kill", "partition", "hang", "clock-jump", "drill")


@dataclass(frozen=True, slots=True)
class State:
    """The tags of each repository that has any, and the value of each changing rule."""

    repositories: Mapping[str, Tags] = field(default_factory=dict)
    rules: Mapping[str, str] = field(default_factory=dict)

    def tags(self, repository: str) -> Tags:
        """Return the tags of a repository."""
        return self.repositories.get(repository, {})

    def with_tags(self, repository: str, tags: Tags) -> State:
        """Return the state in which a repository has exactly these tags."""
        repositories = {**self.repositories, repository: tags}
        if not tags:
            del repositories[repository]
        return replace(self, repositories=repositories)

    def with_tag(self, repository: str, tag: str, digest: str) -> State:
        """Return the state in which a tag has this digest, or does not exist if the digest is empty."""
        tags = {**self.tags(repository), tag: digest}
        if not digest:
            del tags[tag]
        return self.with_tags(repository, tags)

    def with_rule(self, rule: str, value: str) -> State:
        """Return the state in which a rule has this value."""
        return replace(self, rules={**self.rules, rule: value})

    def renamed(self, old: str, new: str) -> State:
        """Return the state after a rename."""
        return self.with_tags(new, self.tags(old)).with_tags(old, {})

    def expired_tags(self, repository: str) -> list[str]:
        """Return the tags that retention removes. A build's tag is set only once."""
        builds = [tag for tag in self.tags(repository) if tag.startswith(scenario.BUILD_PREFIX)]
        return builds[: -scenario.KEEP_LAST]


def apply_call(state: State, call: Call) -> State:
    """Return the state after a call has succeeded."""
    match call.kind:
        case "push" | "promote" | "rollback":
            state = state.with_tag(call.repository, call.tag, call.digest)
        case "delete-tag":
            state = state.with_tag(call.repository, call.tag, "")
        case "delete-image":
            kept = {tag: digest for tag, digest in state.tags(call.repository).items() if digest != call.digest}
            state = state.with_tags(call.repository, kept)
        case "delete-repository":
            state = state.with_tags(call.repository, {})
        case "rename":
            state = state.renamed(call.repository, call.value)
        case "set-rule":
            state = state.with_rule(call.tag, call.value)
    return state


@dataclass(frozen=True, slots=True)
class Refusal:
    """The name of a rule that forbids a call, and the statuses with which the registry may refuse it."""

    rule: str
    statuses: tuple[int, ...]


class Model:
    """The responses that the registry may give. Signatures, faults and the upstream's tags come from `history`."""

    def __init__(self, history: SystemHistory) -> None:
        self._history = history
        valid = [call for call in history.calls if call.kind == "sign" and call.value == "valid"]
        self.signed = {call.digest for call in valid}

    def refusal(self, state: State, call: Call) -> Refusal | None:
        """Return the reason why a call must not succeed in a state, or None if it may."""
        return (
            _access_refusal(state, call)
            or _residency_refusal(call)
            or self._admission_refusal(state, call)
            or _content_refusal(state, call)
        )

    def allows(self, state: State, call: Call) -> bool:
        """Return whether a call that changed nothing may have got its response in a state."""
        if not call.is_ok and self._may_fail(state, call):
            return True
        if refusal := self.refusal(state, call):
            return call.status in refusal.statuses
        return call.is_ok and self._is_right_result(state, call) and apply_call(state, call) == state

    def _is_right_result(self, state: State, call: Call) -> bool:
        tags = state.tags(call.repository)
        if call.kind == "list":
            return call.result.split() == sorted(tags)
        if call.kind == "pull" and call.repository == CACHE:  # The cache can respond before it has stored the image.
            return call.result in self._history.published[call.tag]
        return call.kind != "pull" or call.result == tags.get(call.tag)

    def _admission_refusal(self, state: State, call: Call) -> Refusal | None:
        if call.kind not in ("pull", "promote"):
            return None
        digest = call.digest or state.tags(call.repository).get(call.tag)
        is_unsigned = call.repository == PRODUCTION and digest and digest not in self.signed
        is_held = call.repository == scenario.HELD and state.rules.get(scenario.HOLD_RULE) == "deny"
        return Refusal("admission", (403,)) if is_unsigned or is_held else None

    def _may_fail(self, state: State, call: Call) -> bool:
        """Return whether a failure has a documented cause outside the state, such as an untagged image or a timer."""
        tags = state.tags(call.repository)
        elapsed_seconds = call.end - call.prepared
        match call.kind, call.status:
            case ("find-blob", 404) | ("rename", 409):
                is_possible = True
            case (("list" | "rename" | "delete-repository"), 404):
                is_possible = not tags
            case (("pull-blob" | "delete-image"), 404):
                is_possible = call.digest not in tags.values() and call.repository != CACHE
            case "promote", (404 | 409):
                is_possible = call.digest not in state.tags(call.source).values()
            case (("pull" | "promote"), 403):
                is_possible = call.repository == PRODUCTION and _PENDING_VERIFICATION in call.error
            case "rollback", 409:
                is_possible = _EXPIRED_IMAGE not in call.error or elapsed_seconds > scenario.ROLLBACK_SECONDS
            case "continue-upload", 404:
                is_possible = self._overlaps_fault(call, *_INTERRUPTING_FAULTS)
            case (("push" | "sign"), 400) if "MANIFEST_BLOB_UNKNOWN" in call.error:
                is_slow = elapsed_seconds > scenario.GC_GRACE_SECONDS
                is_possible = is_slow or call.repository in scenario.RENAMED or self._overlaps_fault(call, "replace")
            case _:
                is_possible = False
        return is_possible

    def _overlaps_fault(self, call: Call, *kinds: str) -> bool:
        return any(fault.kind in kinds and fault.overlaps(call.prepared, call.end) for fault in self._history.faults)


def _access_refusal(state: State, call: Call) -> Refusal | None:
    if call.account == scenario.GUEST:
        return None if state.rules.get(scenario.GUEST_RULE) == "allow" else Refusal("revocation", (401,))

    projects = {scenario.project_of(name) for name in (call.repository, call.source) if name}
    if call.account == scenario.ADMIN or projects == {call.account}:
        return None
    return Refusal("isolation", (202,) if call.kind == "mount" else (401, 403))


def _residency_refusal(call: Call) -> Refusal | None:
    if call.source == VAULT:
        return Refusal("residency", (202,) if call.kind == "mount" else (403, 409))

    is_denied = call.repository == VAULT and scenario.region_of(call.member) == scenario.DENIED_REGION
    if is_denied and call.kind in ("pull", "pull-blob", "upload"):
        return Refusal("residency", (403, 404))
    return None


def _content_refusal(state: State, call: Call) -> Refusal | None:
    tags = state.tags(call.repository)
    refusal = None
    match call.kind:
        case "corrupt-upload":
            refusal = Refusal("digest", (400,))
        case "pull" | "delete-tag" if call.tag not in tags and call.repository != CACHE:
            refusal = Refusal("linearizability", (404,))
        case "push" if call.value and call.value != tags.get(call.tag):
            refusal = Refusal("linearizability", (412,))
        case "push" if call.repository == BATCH and call.tag not in tags:
            if len(tags) >= int(state.rules[scenario.QUOTA_RULE]):
                refusal = Refusal("quota", (403,))
        case "rename" if state.tags(call.value):
            refusal = Refusal("rename", (409,))
    return refusal
