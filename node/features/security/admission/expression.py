"""The CEL expressions of admission policies (https://cel.dev). The library is imported on first use."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache

from node.features.security.admission.expression_process import VARIABLES, ExpressionProcess
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.suppression.products import PackageName

SIGNATURE_FIELDS = ("type", "format", "identity", "predicate_type", "source", "revision", "builder")

_IMAGE_FIELDS = ("repository", "digest", "type", "media_type", "annotations")
_SCAN_FIELDS = ("os", "packages", "findings", "not_covered")
_FIELDS = {*_IMAGE_FIELDS, *_SCAN_FIELDS, *SIGNATURE_FIELDS, *PackageName._fields, *ScanFinding.__struct_fields__}
_STRING = re.compile(r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'""")
_SELECTION = re.compile(r"(?<!annotations)\.([A-Za-z_]\w*)\b(?!\s*\()")

_PROCESS = ExpressionProcess()


class ExpressionFailed(Exception):
    """An expression has no Boolean value, for example because it uses a missing field."""


@lru_cache(maxsize=512)
def compile_expression(text: str) -> None:
    """Compile an expression, and raise ValueError if it is invalid, is too costly or cannot be Boolean."""
    if problem := _PROCESS.run(text).problem:
        raise ValueError(f"expression is invalid: {problem}")


@lru_cache(maxsize=1024)
def uses_variable(text: str, variable: str) -> bool:
    """Return whether a valid or empty expression reads one of the VARIABLES, and so does not compile without it."""
    if variable not in text:
        return False
    from cel_expr_python import cel

    others = {name: cel.Type.DYN for name in VARIABLES if name != variable}
    try:
        cel.NewEnv(variables=others).compile(text)
    except RuntimeError:
        return True
    return False


def unknown_fields(text: str) -> list[str]:
    """Return the names that an expression selects although no variable has them. The compiler cannot check this."""
    without_strings = _STRING.sub("", text)
    selected = set(_SELECTION.findall(without_strings))
    return sorted(selected - _FIELDS)


def evaluate(text: str, variables: Mapping[str, object]) -> bool:
    """Return the value of an expression, or raise ExpressionFailed."""
    outcome = _PROCESS.run(text, _without_nul(variables))
    if outcome.problem:
        raise ExpressionFailed(outcome.problem)
    return outcome.value


def _without_nul(value: object) -> object:
    """The library cuts strings at a NUL character, which would hide the rest of an annotation from the expression."""
    if isinstance(value, Mapping):
        return {_without_nul(key): _without_nul(nested) for key, nested in value.items()}
    if isinstance(value, list):
        return [_without_nul(nested) for nested in value]
    return value.replace("\0", "\N{REPLACEMENT CHARACTER}") if isinstance(value, str) else value
