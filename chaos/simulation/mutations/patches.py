"""Replaces attributes of production classes and modules for the duration of a run."""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import CodeType, FunctionType, ModuleType
from typing import Any

Patch = tuple[type | ModuleType, str, object]  # (target, attribute name, replacement)


def edited(target: type | ModuleType, name: str, edits: Sequence[tuple[str, str]]) -> Patch:
    """Return a patch that replaces each (old, new) text in the source of a function, method or property.

    Raises:
        ValueError: the source does not contain an old text, so the mutation is out of date.
    """
    original = target.__dict__[name]
    function: Any = original.fget if isinstance(original, property) else original
    source = inspect.getsource(function)
    for old, new in edits:
        if old not in source:
            raise ValueError(f"{function.__qualname__} does not contain {old!r}")
        source = source.replace(old, new)

    # The function is compiled in a class, and keeps its original closure, so that `super()` works.
    code = compile("class Edited:\n" + textwrap.indent(source, "    "), f"<edited {name}>", "exec")
    scopes = ("Edited", f"<generic parameters of {name}>", name) if function.__type_params__ else ("Edited", name)
    for inner_name in scopes:
        nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
        code = next(inner for inner in nested if inner.co_name == inner_name)
    replacement = FunctionType(code, function.__globals__, name, function.__defaults__, function.__closure__)
    replacement.__kwdefaults__ = function.__kwdefaults__
    return target, name, property(replacement) if isinstance(original, property) else replacement


@contextmanager
def patched(patches: Sequence[Patch]) -> Iterator[None]:
    """Apply the patches for the duration of the context.

    Raises:
        KeyError: a target does not itself define the named attribute.
    """
    originals = [(target, name, target.__dict__[name]) for target, name, _ in patches]
    for target, name, patch in patches:
        setattr(target, name, patch)
    try:
        yield
    finally:
        for target, name, original in originals:
            setattr(target, name, original)
