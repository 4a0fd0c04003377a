"""The checks of deploy/terraform that need no AWS API."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.deploy.aws import initialized
from tests.support.deploy.tools import DEPLOY_TOOLS, ROOT, run, run_unchecked

TERRAFORM = ROOT / "deploy/terraform"

pytestmark = pytest.mark.timeout(900)


@pytest.mark.e2e
def test_format() -> None:
    run("tofu", "fmt", "-check", "-diff", "-recursive", TERRAFORM)


@pytest.mark.e2e
def test_tflint() -> None:
    run("tflint", "--recursive", f"--config={TERRAFORM / '.tflint.hcl'}", cwd=TERRAFORM)


@pytest.mark.e2e
def test_readme_describes_every_input_and_output() -> None:
    source = (TERRAFORM / "variables.tf").read_text() + (TERRAFORM / "outputs.tf").read_text()
    names, readme = re.findall(r'^(?:variable|output) "(\w+)"', source, re.MULTILINE), TERRAFORM / "README.md"
    assert "regions" in names
    assert not [name for name in names if f"`{name}`" not in readme.read_text()]


@pytest.mark.e2e
def test_no_input_admits_the_internet_by_default() -> None:
    defaults = [line for file in TERRAFORM.rglob("*.tf") for line in re.findall(r"default +=.*", file.read_text())]
    assert defaults
    assert not [line for line in defaults if "0.0.0.0/0" in line]


@pytest.mark.parametrize("module", [".", "examples/small", "examples/production"])
def test_validate(module: str, tmp_path: Path) -> None:
    result = json.loads(initialized(tmp_path, module)("validate", "-json"))
    assert (result["valid"], result["diagnostics"]) == (True, [])


def test_module_tests(tmp_path: Path) -> None:
    assert re.search(r"Success! [1-9]\d* passed, 0 failed", initialized(tmp_path)("test"))


def test_checkov_has_no_unexplained_finding() -> None:
    options = ("--framework=terraform", "--skip-download", "--output=json")
    report = json.loads(run_unchecked(DEPLOY_TOOLS / "checkov/bin/checkov", "-d", TERRAFORM, *options).stdout)
    results = report["results"]
    assert not sorted({(each["check_id"], each["check_name"], each["resource"]) for each in results["failed_checks"]})
    assert report["summary"]["parsing_errors"] == 0
    assert report["summary"]["passed"] > 100
    assert all(len(each["check_result"]["suppress_comment"]) > 30 for each in results["skipped_checks"])
