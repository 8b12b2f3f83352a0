"""The backend "mutirao" of joblib. Its options are those of `Executor`."""

from __future__ import annotations

import inspect
import multiprocessing
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any

from joblib.parallel import AutoBatchingMixin, FallbackToBackend, ParallelBackendBase, SequentialBackend

if TYPE_CHECKING:
    from ._executor import Executor

# Nobody knows how many slots the neighbours would lend, and they lend only for calls that wait.
_FEWEST_JOBS = 64


class _Job:
    """joblib 1.2 waits for a result as for one of `multiprocessing`."""

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def get(self, timeout: float | None = None) -> Any:
        if not wait([self._future], timeout).done:
            raise multiprocessing.TimeoutError
        return self._future.result()


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Keeps one executor for all its `Parallel` calls, so that the processes on the workers stay warm."""

    supports_retrieve_callback = True
    supports_timeout = True
    supports_inner_max_num_threads = True
    # joblib 1.2 does not ask the backend, and takes `None` for 1.
    default_n_jobs = -1 if hasattr(ParallelBackendBase, "default_n_jobs") else 1

    def __init__(
        self, nesting_level: int | None = None, inner_max_num_threads: int | None = None, **options: Any
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads)
        self._options = options
        self._executor: Executor | None = None
        self._all_jobs: int | None = None
        self._open: dict[Any, None] = {}
        self._lock = threading.Lock()

    def _pool(self) -> Executor:
        from ._executor import Executor

        with self._lock:
            if self._executor is None:
                self._executor = Executor(**self._executor_options())
            return self._executor

    def _executor_options(self) -> dict[str, Any]:
        options = dict(self._options)
        # This is its name for the backend "multiprocessing".
        options.setdefault("max_tasks_per_child", options.pop("maxtasksperchild", None))
        if self.inner_max_num_threads is not None:
            threads = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(self.inner_max_num_threads))
            options["env"] = {**threads, **(options.get("env") or {})}
        return options

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        n_jobs = self.default_n_jobs if n_jobs is None else n_jobs
        # With one job, joblib would run the calls in this process, outside the environment and all in one directory.
        fewest = 2 if any(map(self._options.get, ("conda", "software", "checkpoint", "project"))) else 1
        if n_jobs > 0:
            return max(n_jobs, fewest)
        if self._all_jobs is None:
            calls = self._pool()._calls
            self._all_jobs = calls.own_slots() if calls.is_local else max(calls.own_slots(), _FEWEST_JOBS)
        return max(self._all_jobs + 1 + n_jobs, fewest)

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        from ._executor import Executor

        known = {*inspect.signature(Executor).parameters, "maxtasksperchild"} - {"context"}
        # The others, such as `max_nbytes`, do not apply: large arrays are always mapped from files.
        given = {name: value for name, value in options.items() if name in known}
        if any(self._options.get(name) is not value for name, value in given.items()):
            self._options = {**self._options, **given}
            self._executor = None
        count = self.effective_n_jobs(n_jobs)
        if count == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        self._pool()._calls.set_limit(self._options.get("max_workers") or (n_jobs if n_jobs in (1, count) else None))
        if not self._pool()._children:
            self._pool()._setup.renew()
        self.parallel = parallel
        if self._options.get("checkpoint") and parallel is not None:
            # The calls of one batch would load each other's checkpoints.
            parallel.batch_size = 1
        is_default = str(getattr(parallel, "pre_dispatch", "")).replace(" ", "") == "2*n_jobs"
        if self._options.get("update") and is_default and not getattr(parallel, "return_generator", False):
            # Only calls that were submitted can outlive the program, or claim those of an earlier run.
            parallel.pre_dispatch = "all"
        return count

    def compute_batch_size(self) -> int:
        """Batches that depend on the speed of the calls would not be found again."""
        return 1 if self._options.get("update") else int(super().compute_batch_size())

    def submit(self, func: Any, callback: Callable[[Future[Any]], None] | None = None) -> Future[Any]:
        parts = [part for call, args, kwargs in getattr(func, "items", ()) for part in (call, *args, *kwargs.values())]
        future = self._pool()._submit(func, (), {}, parts)
        self._open[future] = None
        future.add_done_callback(self._open.pop)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def apply_async(self, func: Any, callback: Callable[[Future[Any]], None] | None = None) -> _Job:
        """joblib calls this before version 1.5."""
        return _Job(self.submit(func, callback))

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._executor is not None:
            self._executor._calls.give_up(list(self._open))

    def terminate(self) -> None:
        self.reset_batch_stats()
