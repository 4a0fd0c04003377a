"""The analysis of CEL expressions."""

import pytest

from node.features.security.admission.expression import uses_variable


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("", False),
        ('image.annotations["com.example.scan"] == "ok"', False),
        ('image.annotations.scan == "ok"', False),
        ('signatures.exists(scan, scan.type == "signature")', False),
        ('true || scan.os == "debian"', True),
        ('image.type == "chart" || size(scan.findings) == 0', True),
    ],
)
def test_only_the_variable_makes_an_expression_depend_on_a_scan(expression: str, expected: bool) -> None:
    assert uses_variable(expression, "scan") is expected
