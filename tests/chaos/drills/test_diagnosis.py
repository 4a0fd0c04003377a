"""Tests of the check of what `meridian doctor` prints during a fault."""

from __future__ import annotations

import pytest

from chaos.drills.diagnosis import find_doctor_mistakes
from chaos.drills.spec import DoctorCheck

CHECK = DoctorCheck(says=("{region} is slow",), never_says=("hung",))


@pytest.mark.parametrize(
    ("outputs", "mistakes"),
    [
        ({"ap": "", "eu": "ap is slow"}, []),
        ({"ap": "", "eu": "us is slow"}, ["doctor in eu does not print 'ap is slow', but: us is slow"]),
        ({"ap": "eu is hung", "eu": "ap is slow"}, ["doctor in ap prints 'hung': eu is hung"]),
        ({"ap": "use --force", "eu": "ap is slow"}, ["doctor in ap prints '--force': use --force"]),
        ({"ap": ""}, ["doctor could not be run in any region without the fault"]),
    ],
)
def test_outputs_are_compared_with_the_phrases(outputs: dict[str, str], mistakes: list[str]) -> None:
    assert list(find_doctor_mistakes(CHECK, ["ap"], outputs)) == mistakes
