"""Makes one call of each task in a chunk from Dask's `scheduler=` or `pool=`.

A whole chunk would take only one slot. Dask may also have pickled its tasks, which hides their modules, and it would
unpickle whatever a neighbour returns. So tasks and results travel as objects, and Dask gets only pickles made here.
"""

from __future__ import annotations

import importlib
import threading
from concurrent.futures import Future
from types import FunctionType, SimpleNamespace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._executor import Executor

# So many tasks are submitted beyond the master's slots, because neighbours lend only for calls that wait.
FOR_NEIGHBOURS = 128


def runs_chunk(function: object) -> bool:
    """Also true if Dask has renamed or moved that private function, whose results must never reach it unchecked."""
    if type(function) is not FunctionType or not str(function.__module__).startswith("dask."):
        return False
    name = function.__name__
    return "execute_tasks" in name or function.__module__ == "dask.local" and not name.startswith("get")


def submit(pool: Executor, *arguments: Any) -> Future[Any]:
    """The future ends with what Dask expects of the chunk, or with the first exception."""
    try:
        (chunk,) = arguments
        tasks = [(key, dumps, loads(task)) for key, task, dumps, loads, *_ in chunk]
    except (TypeError, ValueError) as error:
        raise RuntimeError("cannot read the tasks of this version of Dask; upgrade mutirao") from error
    whole: Future[Any] = Future()
    lock = threading.Lock()
    results = []
    waiting = {_start(pool, key, *task): (key, dumps) for key, dumps, task in tasks}

    def collect(call: Future[Any]) -> None:
        with lock:
            key, dumps = waiting.pop(call)
            if whole.done():
                return
            try:
                results.append((key, dumps(call.result()), False))
            except BaseException as error:
                return whole.set_exception(error)
            if not waiting:
                whole.set_result(results)

    for call in list(waiting):
        call.add_done_callback(collect)
    return whole


def _start(pool: Executor, key: object, task: Any, data: dict[object, object]) -> Future[Any]:
    # The tasks of a shuffle meet in a directory of partd. On several machines they would silently lose rows.
    if not pool._calls.is_local and any(type(value).__module__.startswith("partd.") for value in data.values()):
        done: Future[Any] = Future()
        done.set_result(_run(task, data))
        return done
    # The first part gives a call its title and its kind.
    title = SimpleNamespace(__qualname__=importlib.import_module("dask.utils").key_split(key))
    return pool._submit(_run, (task, data), {}, (title, *getattr(task, "args", ()), *data.values()))


def _run(task: Any, data: dict[object, object]) -> tuple[object, int]:
    """Returns the result, and a number by which Dask's profiler tells workers apart."""
    # Before Dask 2024.12, tasks are tuples.
    execute = getattr(importlib.import_module("dask.local"), "_execute_task", None)
    return execute(task, data) if execute else task(data), threading.get_native_id()
