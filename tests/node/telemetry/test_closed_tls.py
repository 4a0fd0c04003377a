"""Tests that the log leaves out uvloop's report of a closed TLS connection, and nothing else."""

import logging

import pytest

from node.config.schema import TelemetryConfig
from node.telemetry.logs import configure_logging

CLOSED = "unable to perform operation on <TCPTransport closed=True reading=False 0x1>; the handler is closed"


def reset_in(filename: str) -> ConnectionResetError:
    """Return an error whose traceback has one frame, in the given file."""

    def reset() -> None:
        raise ConnectionResetError

    reset.__code__ = reset.__code__.replace(co_filename=filename)
    with pytest.raises(ConnectionResetError) as raised:
        reset()
    return raised.value.with_traceback(raised.tb.tb_next)


@pytest.mark.parametrize(
    ("message", "error", "is_logged"),
    [
        ("Fatal error on SSL protocol", RuntimeError(CLOSED), False),
        ("Fatal error on SSL protocol", RuntimeError("another cause"), True),
        ("Exception in callback", RuntimeError(CLOSED), True),
        ("Future exception was never retrieved", reset_in("uvloop/sslproto.pyx"), False),
        ("Future exception was never retrieved", reset_in("node/outbound.py"), True),
        ("Task exception was never retrieved", reset_in("uvloop/sslproto.pyx"), True),
    ],
)
def test_closed_connection_is_not_an_error(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, message: str, error: Exception, is_logged: bool
) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    monkeypatch.setattr(logging, "captureWarnings", lambda _: None)
    configure_logging("maintenance", TelemetryConfig(log_level="warning"))
    logging.getLogger("asyncio").error(message, exc_info=error)
    assert (message in capsys.readouterr().err) == is_logged
