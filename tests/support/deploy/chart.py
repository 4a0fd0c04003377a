"""Inputs for the tests of the Helm chart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

# Every optional value that needs no operator. The kinds of the Gateway API are included.
EVERY_VALUE: dict[str, Any] = yaml.safe_load(Path(__file__).with_name("every_value.yaml").read_text())
