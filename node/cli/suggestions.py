"""Finds the command that does the job of one that does not exist."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches

# For each job, the verbs that mean it, and the advice for a kind of resource.
_VERBS: dict[tuple[str, ...], str] = {
    ("list", "ls", "get", "status"): "`meridian get {kind}`",
    ("show", "inspect", "view", "describe", "info"): "`meridian get {kind} NAME`",
    ("create", "add", "new", "set", "apply"): "`meridian apply -f FILE`; `meridian explain {kind}` has the fields",
    ("update", "edit", "patch"): "`meridian edit {kind} NAME`",
    ("delete", "remove", "revoke", "rm", "del"): "`meridian delete {kind} NAME`",
}

_OTHER_NOUNS = {
    "repository": "repo",
    "manifest": "image",
    "artifact": "image",
    "namespace": "project",
    "context": "auth",
}

# The guesses that no rule covers. The first word is in the singular.
_GUESSES = {
    "`docker push` or `docker pull` after `meridian login --docker`": ("push", "pull", "repo create", "image create"),
    "`meridian image promote`": ("tag create", "image tag", "copy", "cp", "retag"),
    "`meridian image show`": ("tag show",),
    "`meridian image delete`": ("rmi",),
    "`meridian image packages`": ("sbom",),
    "`meridian retention run --dry-run`": ("prune", "retention preview"),
    "`meridian project show`": ("member", "project member", "project members"),
    "`meridian image scan`": ("vulnerability list", "vuln", "cve"),
    "`meridian robot show`": ("robot keys",),
    "`meridian user update`": ("passwd", "password", "set-password"),
    "`meridian webhook history`": ("delivery",),
    "`meridian audit list`": ("audit log", "audit export"),
    "`meridian --help`": ("help",),
    "`meridian apply -f FILE --dry-run` or `meridian image diff`": ("diff",),
    "`meridian repo list` or `meridian image search`": ("search",),
    "`meridian edit ClusterSettings`": ("config set", "config edit"),
    "`meridian auth switch`": ("use-context",),
    "`meridian tag rollback`": ("rollout",),
    "`meridian image replicate`": ("wait", "replication wait"),
    "`meridian explain TagRule`": ("lock", "protect"),
    "`cosign sign`": ("sign",),
    "`meridian whoami`": ("auth status",),
    "`meridian events`": ("log",),
    "`meridian get`": ("policy", "rule", "resource"),
    "`meridian status`": ("health", "ps", "cluster-info", "info", "cluster show", "cluster status", "region list"),
    "`meridian node list`": ("cluster members", "cluster list"),
    "`meridian cluster token`": ("node create",),
    "`meridian region transfers` or `meridian get ReplicationRule`": ("replication status",),
}


def suggest(words: Sequence[str], paths: Sequence[str]) -> str | None:
    """Return the command to use, as the object of a sentence, or None if nothing is close.

    `words` are the arguments without the options, and `paths` are all commands and groups, such as "tag list".
    """
    first = words[0].lower()
    second = words[1].lower() if len(words) > 1 else ""
    if _synonyms(first) and first not in paths:  # kubectl puts the verb first.
        advice = _for_noun_and_verb(second, first, paths) if second else None
        return advice or _from_table(first) or _for_kind("KIND", first)

    advice = _for_noun_and_verb(first, second, paths)
    if advice:
        return advice

    group = _find_path(first, paths)
    subcommands = [path for path in paths if path.rpartition(" ")[0] == group]
    if subcommands and second:
        elsewhere = None if _synonyms(second) else suggest(words[1:], paths)
        advice = _by_spelling(second, subcommands) or elsewhere
        if advice or first == group:
            return advice
    if group:
        return _for_noun_and_verb(first, "list", paths) or _quote(group)

    same_word = [path for path in paths if singular(path.split()[-1]) == singular(first)]
    top_level = [path for path in paths if " " not in path]
    advice = _from_table(first) or _from_table(singular(first)) or _quote(*same_word) or _by_spelling(first, top_level)
    return advice or _for_noun_and_verb(first, "list", paths)


def singular(word: str) -> str:
    """Return the form in which words are compared: "repo" for both "repos" and "repositories"."""
    word = word.removesuffix("ies") + "y" if word.endswith("ies") else word.removesuffix("s")
    return _OTHER_NOUNS.get(word, word)


def _for_noun_and_verb(noun: str, verb: str, paths: Sequence[str]) -> str | None:
    """Look for a command or a kind with this noun. Without a verb, the job is to list."""
    noun = singular(noun)
    synonyms = _synonyms(verb or "list")
    for candidate in filter(None, (verb, *synonyms)):
        path = _find_path(f"{noun} {candidate}", paths)
        advice = _quote(path) if path else _from_table(f"{noun} {candidate}")
        if advice:
            return advice

    if verb == "get" and f"{noun} show" in paths:
        return _quote(f"{noun} show")

    kind = _find_kind(noun)
    if kind and synonyms:
        return _for_kind(kind, synonyms[0])
    return _for_noun_and_verb(noun, "list", paths) if "show" in synonyms else None


def _find_path(guess: str, paths: Sequence[str]) -> str | None:
    wanted = [singular(word) for word in guess.split()]
    return next((path for path in paths if [singular(word) for word in path.split()] == wanted), None)


def _find_kind(noun: str) -> str | None:
    """Return the first kind whose name is the noun, or else has it as one word. Some words name other things."""
    from node.client.options import resource_kinds  # `meridian --help` must not load this.

    if noun in ("backup", "cluster", "tag", "policy", "rule", "pull"):
        return None

    kinds = sorted(kind.name for kind in resource_kinds().public)
    whole_names = [kind for kind in kinds if singular(kind.lower()) == noun.replace("-", "")]
    partial_names = [kind for kind in kinds if noun.title() in map(singular, re.findall("[A-Z][a-z]+", kind))]
    return next(iter(whole_names + partial_names), None)


def _for_kind(kind: str, verb: str) -> str:
    return _VERBS[_synonyms(verb)].format(kind=kind)


def _synonyms(verb: str) -> tuple[str, ...]:
    return next((verbs for verbs in _VERBS if verb in verbs), ())


def _from_table(guess: str) -> str | None:
    return next((advice for advice, known in _GUESSES.items() if guess in known), None)


def _by_spelling(word: str, paths: Sequence[str]) -> str | None:
    by_name = {path.split()[-1]: path for path in paths}
    transposed = [name for name in by_name if sorted(name) == sorted(word)]
    similar = transposed or get_close_matches(word, by_name, cutoff=0.8)
    return _quote(*(by_name[name] for name in similar))


def _quote(*paths: str) -> str | None:
    return " or ".join(f"`meridian {path}`" for path in paths) or None
