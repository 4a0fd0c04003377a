"""Tests the validation of disk fault rules."""

import pytest

from chaos.disk.faults import Fault

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize(("operation", "error"), [("unknown", "EIO"), ("write", "EUNKNOWN")])
def test_fault_rejects_unknown_operation_or_errno(operation: str, error: str) -> None:
    with pytest.raises(ValueError, match="unknown operation or errno name"):
        Fault(operation, error)
