"""The scanner sees the files and packages that real Podman unpacks, with an overlay driver and a copying one."""

from __future__ import annotations

import pytest

from tests.support.security.unpacking import Refused, check_generated_image, scanned_tree, unpack
from tests.support.security.unusual_layers import UNUSUAL_IMAGES
from tests.support.seeds import SEED


@pytest.mark.parametrize("number", range(1, 9))
@pytest.mark.parametrize("drivers", ["overlay", "vfs", "overlay vfs"])
def test_generated_layers(drivers: str, number: int) -> None:
    check_generated_image(SEED + number, drivers.split(), cases=150)


@pytest.mark.parametrize("name", UNUSUAL_IMAGES)
def test_unusual_layers(name: str) -> None:
    image = UNUSUAL_IMAGES[name]
    installed: set[str] = set()
    for driver in ("overlay", "vfs"):
        try:
            unpacked = unpack(image.layers, driver)
        except Refused:
            assert driver not in image.drivers
            continue

        installed.update(unpacked.packages.values())
        if "do not agree" not in image.not_covered:
            assert scanned_tree(image.layers, driver) == unpacked.tree

    expected = set(image.packages.split())
    assert installed <= expected or image.not_covered
    if image.drivers == "overlay vfs" and not image.not_covered:
        assert installed == expected
