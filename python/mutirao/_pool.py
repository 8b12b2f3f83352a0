"""`Pool`: the interface of `multiprocessing.Pool`, on an `Executor`. Each chunk of a map is one call."""

from __future__ import annotations

import atexit
import functools
import itertools
import multiprocessing
import os
import queue
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sized
from concurrent.futures import CancelledError, Future
from types import GenericAlias
from typing import Any, NoReturn, Optional

from ._cluster._calls import Calls
from ._executor import Executor

Callback = Optional[Callable[[Any], object]]

# The standard pool's number of chunks for each process. A generator is read this far ahead, too.
_CHUNKS_PER_SLOT = 4

# With these, a job must be one call: it has its own stored result, checkpoint or time limit.
_PER_CALL = ("update", "checkpoint", "timeout")


class AsyncResult:
    """The result of `apply_async`, `map_async` or `starmap_async`. It is ready once its callback has returned."""

    __class_getitem__ = classmethod(GenericAlias)  # type: ignore[var-annotated]

    def __init__(self, combine: Callable[[list[Any]], object], callback: Callback, error_callback: Callback) -> None:
        self._combine = combine
        self._callback = callback
        self._error_callback = error_callback
        self._is_ready = threading.Event()
        self._value: Any = None
        self._error: BaseException | None = None

    def _follow(self, calls: list[Future[Any]]) -> None:
        """As in the standard pool, an error is reported when all calls have ended."""
        ended = itertools.count(1)
        count = len(calls)
        for call in calls[:]:
            call.add_done_callback(lambda _: self._finish(calls) if next(ended) == count else None)
        if not count:
            self._finish(calls)

    def _finish(self, calls: list[Future[Any]]) -> None:
        try:
            self._value = self._combine([call.result() for call in calls])
        except BaseException as error:
            self._error = error
        # The calls refer to this result, and it must not keep theirs alive.
        calls.clear()
        try:
            if self._error is None and self._callback:
                self._callback(self._value)
            elif self._error is not None and self._error_callback and not isinstance(self._error, CancelledError):
                self._error_callback(self._error)
        finally:
            self._is_ready.set()

    def ready(self) -> bool:
        return self._is_ready.is_set()

    def successful(self) -> bool:
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return self._error is None

    def wait(self, timeout: float | None = None) -> None:
        self._is_ready.wait(timeout)

    def get(self, timeout: float | None = None) -> Any:
        """Raises the call's exception, or `multiprocessing.TimeoutError`."""
        if not self._is_ready.wait(timeout):
            raise multiprocessing.TimeoutError
        if self._error is not None:
            raise self._error
        return self._value


class ResultIterator:
    """The results of `imap` or `imap_unordered`. It can be continued after an exception."""

    def __init__(self, is_ordered: bool) -> None:
        self._is_ordered = is_ordered
        # Each call that has ended with its number, and `None` with the number of calls.
        self._events: queue.SimpleQueue[tuple[int, Future[Any] | None]] = queue.SimpleQueue()
        self._ended: dict[int, Future[Any]] = {}
        self._count: int | None = None
        self._taken = 0
        self._chunk: Iterator[Any] = iter(())

    def _on_ended(self, number: int, call: Future[Any] | None) -> None:
        self._events.put((number, call))

    def __iter__(self) -> ResultIterator:
        return self

    def next(self, timeout: float | None = None) -> Any:
        """Raises `multiprocessing.TimeoutError` if no call ends for so long."""
        for value in self._chunk:
            return value
        while self._taken not in self._ended:
            if self._taken == self._count:
                raise StopIteration
            try:
                number, call = self._events.get(timeout=timeout)
            except queue.Empty:
                raise multiprocessing.TimeoutError from None
            if call is None:
                self._count = number
            else:
                self._ended[number if self._is_ordered else self._taken] = call
        self._taken += 1
        self._chunk = iter(self._ended.pop(self._taken - 1).result())
        return next(self._chunk)

    __next__ = next


# The calls of all pools. They outlive a pool that the program has dropped.
_all_calls: weakref.WeakSet[Calls] = weakref.WeakSet()


class Pool:
    """Replaces `multiprocessing.Pool`. It takes that class's arguments, and the keywords of `Executor`.

    Args:
        processes: The most calls that run at a time. By default, as many as the workers take.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: object = None,
        **keywords: Any,
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None and (not isinstance(maxtasksperchild, int) or maxtasksperchild <= 0):
            raise ValueError("maxtasksperchild must be a positive int or None")
        keywords.setdefault("max_workers", processes)
        keywords.setdefault("max_tasks_per_child", maxtasksperchild)
        self._executor = Executor(initializer=initializer, initargs=initargs, **keywords)
        self.batch = self._executor.batch
        self._has_chunks = not any(map(keywords.get, _PER_CALL))
        self._has_checkpoint = bool(keywords.get("checkpoint"))
        self._is_running = True
        self._is_terminated = False
        # The threads that read the generators of `imap`.
        self._feeders: list[threading.Thread] = []
        _all_calls.add(self._executor._calls)

    @functools.cached_property
    def _processes(self) -> int:
        """Some libraries read this attribute of the standard pool."""
        return self._executor._max_workers

    def apply(self, func: Callable[..., Any], args: Iterable[Any] = (), kwds: dict[str, Any] | None = None) -> Any:
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwds: dict[str, Any] | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        self._check_running()
        result = AsyncResult(list.pop, callback, error_callback)
        result._follow([self._executor.submit(func, *args, **kwds or {})])
        return result

    def map(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        return self.starmap(func, zip(iterable), chunksize)

    def starmap(
        self, func: Callable[..., Any], iterable: Iterable[Iterable[Any]], chunksize: int | None = None
    ) -> list[Any]:
        return list(self.starmap_async(func, iterable, chunksize).get())

    def map_async(
        self,
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        return self.starmap_async(func, zip(iterable), chunksize, callback, error_callback)

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Iterable[Any]],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        self._check_running()
        items = list(map(tuple, iterable))
        if chunksize is None:
            chunksize = -(-len(items) // (_CHUNKS_PER_SLOT * self._processes)) if self._has_chunks and items else 1
        result = AsyncResult(lambda chunks: list(itertools.chain.from_iterable(chunks)), callback, error_callback)
        result._follow(list(self._submit_chunks(func, items, chunksize)))
        return result

    def imap(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> ResultIterator:
        return self._iterate(ResultIterator(is_ordered=True), func, iterable, chunksize)

    def imap_unordered(self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1) -> ResultIterator:
        return self._iterate(ResultIterator(is_ordered=False), func, iterable, chunksize)

    def _submit_chunks(
        self, func: Callable[..., Any], items: Iterable[tuple[Any, ...]], chunksize: int
    ) -> Iterator[Future[list[Any]]]:
        if chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize}")
        return self._executor._submit_chunks(func, iter(items), 1 if self._has_checkpoint else chunksize)

    def _iterate(
        self, results: ResultIterator, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int
    ) -> ResultIterator:
        self._check_running()
        calls = self._submit_chunks(func, zip(iterable), chunksize)
        if isinstance(iterable, Sized):
            self._feed(results, calls, None)
            return results
        # Some settings belong to a thread, so the feeder must not be the first to read them.
        self._executor._take_settings()
        room = threading.Semaphore(_CHUNKS_PER_SLOT * self._processes)
        feeder = threading.Thread(target=self._feed, args=(results, calls, room), name="mutirao-imap", daemon=True)
        feeder.start()
        self._feeders = [*filter(threading.Thread.is_alive, self._feeders), feeder]
        return results

    def _feed(self, results: ResultIterator, calls: Iterator[Future[Any]], room: threading.Semaphore | None) -> None:
        """Submits the calls. An exception of their iterable becomes the last result."""
        count = 0
        try:
            for call in calls:
                call.add_done_callback(functools.partial(results._on_ended, count))
                count += 1
                if room:
                    call.add_done_callback(lambda _: room.release())
                    room.acquire()
                if self._is_terminated:
                    call.cancel()
                    raise CancelledError
        except Exception as error:
            failed: Future[Any] = Future()
            failed.set_exception(error)
            results._on_ended(count, failed)
            count += 1
        finally:
            results._on_ended(count, None)

    def _check_running(self) -> None:
        if not self._is_running:
            raise ValueError("Pool not running")

    def close(self) -> None:
        """Takes no more work."""
        self._is_running = False

    def terminate(self) -> None:
        """Cancels all calls, including those that run."""
        self._is_running = False
        self._is_terminated = True
        _terminate(self._executor._calls)

    def join(self) -> None:
        """Waits for all calls and their callbacks, after `close` or `terminate`."""
        if self._is_running:
            raise ValueError("Pool is still running")
        # A generator may never yield again.
        for feeder in () if self._is_terminated else self._feeders:
            feeder.join()
        self._executor.shutdown()

    def __enter__(self) -> Pool:
        self._check_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.terminate()
        self.join()

    def __reduce__(self) -> NoReturn:
        raise NotImplementedError("pool objects cannot be passed between processes or pickled")


def _terminate(calls: Calls) -> None:
    # A forked child has only a copy.
    if os.getpid() == calls._process:
        calls.close()
        calls.give_up(calls.open_calls())


@atexit.register
def _terminate_all() -> None:
    """Unlike an executor, a pool does not delay the end of its program. This runs before the executors' handler."""
    for calls in list(_all_calls):
        _terminate(calls)
