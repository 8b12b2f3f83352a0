"""Services of a mutirao cluster in Python 3.9 or later. A node gives this file to the programs that import it.

    import mutirao

    @mutirao.method
    def greet(name):
        return mutirao.call("text.upper", {"text": f"hello, {name}"})

    mutirao.serve()

The standard input and output belong to the protocol. What the program and its child processes print goes to standard
error, and from there to the log of the node.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import itertools
import json
import os
import queue
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import IO, Any, TypeVar

__all__ = ["Error", "Request", "call", "method", "request", "serve"]

_Method = TypeVar("_Method", bound=Callable[..., Any])


class Error(Exception):
    """A call has failed, or a method fails on purpose. `retry` says whether another attempt may succeed."""

    def __init__(self, message: str, retry: bool = False) -> None:
        super().__init__(message)
        self.retry = retry


class Request:
    """The job or call that a method serves. `fields` is the line of the node, with `JOB_ID`, `TIMEOUT_MS` and so on."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self.fields = fields
        self._lock = threading.Lock()
        self._pauses = 1

    def call(self, name: str, params: Any = None, *, timeout: float | None = None) -> Any:
        """Like the function `call`, from any thread."""
        call_id = next(_call_ids)
        line = {"ID": self.fields["ID"], "CALL": name, "CALL_ID": call_id}
        if timeout is not None:
            line["TIMEOUT_MS"] = max(1, int(timeout * 1000))
        text = _encode({**line, "PARAMS": params})
        with _open_call(call_id) as answers:
            self._pause(1)
            try:
                _send(text)
                answer = answers.get()
            finally:
                self._pause(-1)
        if "ERROR" in answer:
            raise Error(answer["ERROR"], answer["RETRY"])
        return answer["RESULT"]

    def _pause(self, change: int) -> None:
        """Counts the reasons not to work: the request has not begun, waits for a call, or has ended.

        Only without any does it hold one of the turns, of which there are as many as `concurrency` in the manifest.
        """
        with self._lock:
            if self._pauses == 0:
                _turns.release()
            self._pauses += change
            if self._pauses == 0:
                _turns.acquire()


_methods: dict[str, Callable[..., Any]] = {}
_current: contextvars.ContextVar[Request] = contextvars.ContextVar("request")
# Only a node sets this. Child processes that import this module are no services, so they must not inherit it.
_concurrency = os.environ.pop("MUTIRAO_CONCURRENCY", None)
_turns = threading.Semaphore(int(_concurrency or 1))
_call_ids = itertools.count(1)
_calls: dict[int, queue.SimpleQueue[dict[str, Any]]] = {}
_writing = threading.Lock()
_input_ended = threading.Event()


def method(function: _Method) -> _Method:
    """Offers a function as the method of its name, which the manifest must list, too.

    An object in `PARAMS` becomes keyword arguments, a list positional ones, null none, and anything else one argument.
    """
    _methods[function.__name__] = function
    return function


def request() -> Request:
    """The request that the calling method serves. Pass it to threads of your own that want to call services."""
    try:
        return _current.get()
    except LookupError:
        raise Error("only a method can call services; pass mutirao.request() to threads and use its call()") from None


def call(name: str, params: Any = None, *, timeout: float | None = None) -> Any:
    """Calls `SERVICE.METHOD` anywhere in the cluster, and returns its result or raises `Error`.

    The call has the time that the current request has left, or `timeout` seconds if that is less.
    """
    return request().call(name, params, timeout=timeout)


def serve() -> None:
    """Serves requests until the node stops the service. They run on this thread, or on others while it is busy."""
    requests: queue.SimpleQueue[Request | None] = queue.SimpleQueue()
    idle = threading.Semaphore(1)
    threading.Thread(target=_read, args=(_pipes()[0], requests, idle), daemon=True).start()
    for next_request in iter(requests.get, None):
        answer = _answer(next_request)
        # The answer may bring the next request at once, so this thread is free before it is sent.
        idle.release()
        _send(answer)


def _read(lines: IO[bytes], requests: queue.SimpleQueue[Request | None], idle: threading.Semaphore) -> None:
    """Passes each line of the node to the thread that waits for it, or to a new one."""
    try:
        for line in lines:
            fields = json.loads(line)
            if "CALL_ID" in fields:
                _calls.get(fields["CALL_ID"], queue.SimpleQueue()).put(fields)
            elif idle.acquire(blocking=False):
                requests.put(Request(fields))
            else:
                threading.Thread(target=lambda it: _send(_answer(it)), args=(Request(fields),)).start()
    finally:
        _input_ended.set()
        for answers in list(_calls.values()):
            answers.put({"ERROR": "the service is being stopped", "RETRY": True})
        requests.put(None)


@contextlib.contextmanager
def _open_call(call_id: int) -> Iterator[queue.SimpleQueue[dict[str, Any]]]:
    """The queue in which the answer to a call arrives."""
    _calls[call_id] = queue.SimpleQueue()
    try:
        if _input_ended.is_set():
            raise Error("the service is being stopped", retry=True)
        yield _calls[call_id]
    finally:
        del _calls[call_id]


def _answer(served: Request) -> bytes:
    """Runs the method of a request, and returns the line with its result or its error."""
    line = {"ID": served.fields["ID"]}
    served._pause(-1)
    token = _current.set(served)
    try:
        return _encode({**line, "RESULT": _run(served.fields["METHOD"], served.fields.get("PARAMS"))})
    except Error as error:
        return _encode({**line, "ERROR": str(error), "RETRY": bool(error.retry)})
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        return _encode({**line, "ERROR": f"{type(error).__name__}: {error}"})
    finally:
        _current.reset(token)
        served._pause(1)


def _run(name: str, params: Any) -> Any:
    function = _methods.get(name)
    if function is None:
        raise Error(f"the manifest lists the method {name}, but no function of that name has @mutirao.method")
    if isinstance(params, dict):
        result = function(**params)
    elif isinstance(params, list):
        result = function(*params)
    else:
        result = function() if params is None else function(params)
    if inspect.iscoroutine(result):
        # Importing this takes longer than all the rest.
        import asyncio

        return asyncio.run(result)
    return result


def _encode(fields: dict[str, Any]) -> bytes:
    text = json.dumps(fields, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="replace") + b"\n"


def _send(line: bytes) -> None:
    output = _pipes()[1]
    with _writing:
        output.write(line)
        output.flush()


@functools.cache
def _pipes() -> tuple[IO[bytes], IO[bytes]]:
    """Takes the standard input and output away from the rest of the program, and returns them."""
    pipes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(2, 1)
    sys.stdout.flush()
    sys.stdout = sys.stderr
    return pipes


# Under a node, what is printed before `serve` must not reach the protocol either.
if _concurrency is not None:
    _pipes()
