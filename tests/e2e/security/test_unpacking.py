"""The scanner sees the files and packages that real Podman unpacks. tests/security has many more of these images."""

from __future__ import annotations

import pytest

from tests.support.security.unpacking import check_generated_image
from tests.support.seeds import SEED


@pytest.mark.parametrize("drivers", ["overlay", "vfs", "overlay vfs"])
def test_generated_layers(drivers: str) -> None:
    check_generated_image(SEED, drivers.split(), cases=40)
