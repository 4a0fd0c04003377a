"""Typed calls between the processes of one node. One declaration serves both the client and the server.

To add a call, decorate a method of the service with `ipc_call`, or with `ipc_stream` if it yields its results. The
annotations of the method define the messages, and mypy checks the arguments and the result at the client:

    index = await Service.register.request("gateway-1").send(client, seconds=5)

Messages are msgpack over `node.runtime.ipc`. A request is `[name, arguments...]`, with the method's name in CamelCase.
A response is `["ok", result]` or `[kind of error, message]`.
"""

from __future__ import annotations

import functools
import logging
import operator
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Concatenate, get_args, get_type_hints

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidCommand
from consensus.model.names import Digest
from node.runtime.ipc import IpcClient, serve_ipc

# The statuses of a response, apart from the class names of the errors that its call declares.
_OK = "ok"
_INVALID = "invalid"
_FAILED = "failed"

log = logging.getLogger(__name__)


def _encode_digest(value: object) -> bytes:
    if isinstance(value, Digest):
        return value.packed
    raise NotImplementedError(f"an IPC message cannot contain a {type(value).__name__}")


def _decode_digest(expected: type, value: Any) -> Digest:
    if expected is Digest and isinstance(value, bytes):
        return Digest.from_bytes(value)
    raise TypeError(f"expected a {expected.__name__}")


_encode = msgspec.msgpack.Encoder(enc_hook=_encode_digest).encode
_decode_response = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw]).decode


class _Method[R]:
    """A method of a service, and the codec of its messages."""

    def __init__(self, handler: Callable[..., Any], raises: Iterable[type[Exception]], *, is_stream: bool) -> None:
        parameters = get_type_hints(handler)
        return_type = parameters.pop("return")
        result_type = get_args(return_type)[0] if is_stream else return_type
        name = handler.__name__.title().replace("_", "")

        self.handler = handler
        self.request_type = msgspec.defstruct(name, parameters.items(), tag=True, array_like=True)
        self._results: msgspec.msgpack.Decoder[R] = msgspec.msgpack.Decoder(result_type, dec_hook=_decode_digest)
        self._errors = {error_type.__name__: error_type for error_type in raises}

    def encode_error(self, error: Exception) -> bytes:
        """Encode an error as its nearest declared class. Any other error is a bug, and is logged."""
        for base in type(error).__mro__:
            if base in self._errors.values():
                return _encode((base.__name__, str(error)))
        log.error("rpc_failed", exc_info=error)
        return _encode((_FAILED, f"internal error: {error!r}"))

    def decode_response(self, response: bytes) -> R:
        """Return the result in a response, or raise its error."""
        try:
            status, value = _decode_response(response)
            if status == _OK:
                return self._results.decode(value)
            message = msgspec.msgpack.decode(value, type=str)
        except DECODE_ERRORS as error:
            raise ConnectionError(f"cannot decode the response: {error}") from error

        if status == _INVALID:
            raise InvalidCommand(message)
        error_type = self._errors.get(status, ConnectionError)
        raise error_type(message)


@dataclass(slots=True)
class CallRequest[R]:
    """An encoded request for one result."""

    method: _Method[R]
    message: bytes

    async def send(self, client: IpcClient, seconds: float, *, wait_for_server: bool = True) -> R:
        """Send the request once, and return its result or raise one of the errors that the call declares.

        Raises:
            TimeoutError: there was no response within `seconds`. The call may have taken effect.
            OSError: the connection or the handler failed, or the server is busy. The call may have taken effect.
            InvalidCommand: the server could not decode the request.
        """
        response = await client.call(self.message, seconds, wait_for_server=wait_for_server)
        return self.method.decode_response(response)


@dataclass(slots=True)
class StreamRequest[R]:
    """An encoded request for a stream of results."""

    method: _Method[R]
    message: bytes

    async def send(self, client: IpcClient, *, wait_for_server: bool = True) -> AsyncGenerator[R]:
        """Send the request and yield its results, with the errors of `CallRequest.send` but without a timeout.

        Closing the generator cancels the handler.
        """
        async with aclosing(client.stream(self.message, wait_for_server=wait_for_server)) as responses:
            async for response in responses:
                yield self.method.decode_response(response)


class IpcCall[**P, R](_Method[R]):
    """A call with the parameters `P` that returns `R`."""

    def request(self, *args: P.args, **kwargs: P.kwargs) -> CallRequest[R]:
        """Encode a request with these arguments."""
        return CallRequest(self, _encode(self.request_type(*args, **kwargs)))


class IpcStream[**P, R](_Method[R]):
    """A call with the parameters `P` that yields values of `R`."""

    def request(self, *args: P.args, **kwargs: P.kwargs) -> StreamRequest[R]:
        """Encode a request with these arguments."""
        return StreamRequest(self, _encode(self.request_type(*args, **kwargs)))


def ipc_call[**P, R](
    *, raises: Iterable[type[Exception]] = ()
) -> Callable[[Callable[Concatenate[Any, P], Awaitable[R]]], IpcCall[P, R]]:
    """Declare a method as a call. Its parameters must be positional, and have no defaults.

    The client raises the errors in `raises` again, so their constructors must accept a message alone.
    """
    return lambda handler: IpcCall(handler, raises, is_stream=False)


def ipc_stream[**P, R](
    *, raises: Iterable[type[Exception]] = ()
) -> Callable[[Callable[Concatenate[Any, P], AsyncGenerator[R]]], IpcStream[P, R]]:
    """Declare a generator method as a stream, with the same rules as `ipc_call`."""
    return lambda handler: IpcStream(handler, raises, is_stream=True)


class _Dispatcher:
    def __init__(self, service: object, max_in_flight: int | None) -> None:
        self._service = service
        self._max_in_flight = max_in_flight
        self._in_flight = 0

        attributes = vars(type(service)).values()
        self._methods = {method.request_type: method for method in attributes if isinstance(method, _Method)}
        any_request = functools.reduce(operator.or_, self._methods)
        self._requests = msgspec.msgpack.Decoder(any_request, dec_hook=_decode_digest)

    async def call(self, message: bytes) -> bytes:
        if self._in_flight == self._max_in_flight:
            return _encode((_FAILED, f"the server is busy: {self._in_flight} calls are in flight"))
        try:
            method, arguments = self._decode(message)
        except DECODE_ERRORS as error:
            return _encode((_INVALID, f"invalid IPC request: {error}"))

        self._in_flight += 1
        try:
            result = await method.handler(self._service, *arguments)
            return _encode((_OK, result))
        except Exception as error:  # noqa: BLE001  The client raises it.
            return method.encode_error(error)
        finally:
            self._in_flight -= 1

    async def stream(self, message: bytes) -> AsyncGenerator[bytes]:
        try:
            method, arguments = self._decode(message)
        except DECODE_ERRORS as error:
            yield _encode((_INVALID, f"invalid IPC request: {error}"))
            return

        try:
            async with aclosing(method.handler(self._service, *arguments)) as results:
                async for result in results:
                    yield _encode((_OK, result))
        except Exception as error:  # noqa: BLE001  The client raises it.
            yield method.encode_error(error)

    def _decode(self, message: bytes) -> tuple[_Method[object], tuple[object, ...]]:
        request = self._requests.decode(message)
        return self._methods[type(request)], msgspec.structs.astuple(request)


def serve_calls(
    service: object, socket: Path, *, stop_seconds: float = 0, max_in_flight: int | None = None
) -> AbstractAsyncContextManager[None]:
    """Serve the calls and streams that the class of `service` declares, for the duration of the block.

    Calls beyond `max_in_flight` fail at once. Those that are running when the block exits get `stop_seconds` to finish.

    Raises:
        OSError: the socket could not be bound.
    """
    dispatcher = _Dispatcher(service, max_in_flight)
    return serve_ipc(dispatcher.call, socket, stop_seconds=stop_seconds, stream_handler=dispatcher.stream)
