"""The CEL expressions of admission policies (https://cel.dev). The library is imported on first use."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

VARIABLES = ("image", "scan", "signatures")


class ExpressionFailed(Exception):
    """An expression has no Boolean value, for example because it uses a missing field."""


@lru_cache(maxsize=512)
def compile_expression(text: str) -> Any:
    """Compile an expression, and raise ValueError if it is invalid or cannot be Boolean."""
    from cel_expr_python import cel

    try:
        compiled = cel.NewEnv(variables=dict.fromkeys(VARIABLES, cel.Type.DYN)).compile(text)
    except RuntimeError as error:
        raise ValueError(f"expression is invalid: {_reason(error)}") from None
    if compiled.return_type() not in (cel.Type.BOOL, cel.Type.DYN):
        raise ValueError("expression must be true or false")
    return compiled


def evaluate(text: str, variables: Mapping[str, object]) -> bool:
    """Return the value of an expression, or raise ExpressionFailed."""
    try:
        result = compile_expression(text).eval(data=variables)
        value = result.value()  # The value of an error is its message.
    except RuntimeError as error:
        raise ExpressionFailed(_reason(error)) from None
    if not isinstance(value, bool):
        raise ExpressionFailed(_reason(value) if result.type().name() == "ERROR" else "its value is not true or false")
    return value


def _reason(error: object) -> str:
    return str(error).partition("\n")[0].partition(": ")[2].removeprefix("ERROR: <input>:")[:200]
