"""An expression that exceeds a limit ends only the process that evaluates it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node.features.security.admission import expression, expression_process
from node.features.security.admission.expression import ExpressionFailed, compile_expression, evaluate
from node.features.security.admission.expression_process import ExpressionProcess

pytestmark = pytest.mark.e2e

VARIABLES = {"image": {"annotations": {"note": "x" * 1_000_000}}, "scan": {"packages": list(range(5000))}}


@pytest.fixture(autouse=True)
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[ExpressionProcess]:
    process = ExpressionProcess()
    monkeypatch.setattr(expression, "_PROCESS", process)
    monkeypatch.setattr(expression_process, "MAX_MEMORY_BYTES", 64 * 1024**2)
    yield process
    process.stop()


@pytest.mark.parametrize(
    "text",
    [
        "['a']" + ".map(a,a+a+a+a)" * 15 + " == []",
        "scan.packages.all(p, {'a': 1}[image.annotations.note] == 1)",  # Each error has a copy of the key.
    ],
)
def test_an_evaluation_has_a_limit_on_memory(text: str) -> None:
    with pytest.raises(ExpressionFailed, match="more than 64 MiB"):
        evaluate(text, VARIABLES)
    assert evaluate("size(scan.packages) == 5000", VARIABLES)


def test_a_compilation_has_a_limit_on_memory() -> None:
    with pytest.raises(ValueError, match="more than 64 MiB"):
        compile_expression("[1]" + ".map(x,{x:x})" * 24 + " == []")


def test_an_evaluation_has_a_limit_on_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expression_process, "MAX_CPU_SECONDS", 0.01)
    with pytest.raises(ExpressionFailed, match="CPU time"):
        evaluate("scan.packages.all(p, !image.annotations.note.matches('[^x]'))", VARIABLES)


def test_a_killed_process_is_replaced(process: ExpressionProcess) -> None:
    assert evaluate("true", {})
    assert process._process
    process._process.kill()
    process._process.wait()
    assert not evaluate("false", {})
