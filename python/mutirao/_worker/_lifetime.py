"""Decides when the process on a worker makes way for a new one: after `max_tasks_per_child` calls, or if it leaks."""

from __future__ import annotations

import gc
import mmap
import os
import sys

# The share of the memory that was free after the first call which later calls may leave occupied.
_MAY_LEAK = 1 / 3


class Lifetime:
    def __init__(self) -> None:
        self._max_calls = int(os.environ.pop("MUTIRAO_MAX_CALLS", 0))
        self._calls = 0
        self._limit = int(os.environ.get("JOB_MEMORY", 0)) if sys.platform == "linux" else 0
        self._ceiling = 0.0
        try:
            self._statistics = os.open("/proc/self/statm", os.O_RDONLY) if self._limit else None
        except OSError:
            self._statistics = None

    def begin_call(self) -> None:
        self._calls += 1

    def is_over(self, answer: bytes) -> bool:
        """Whether the call with this answer is the last one."""
        return 0 < self._max_calls <= self._calls or self._has_leaked(len(answer))

    def _has_leaked(self, passing: int) -> bool:
        if self._statistics is None:
            return False
        used = _bytes_used(self._statistics) - passing
        self._ceiling = self._ceiling or used + (self._limit - used) * _MAY_LEAK
        if used <= self._ceiling:
            return False
        gc.collect()
        return _bytes_used(self._statistics) - passing > self._ceiling


def _bytes_used(statistics: int) -> int:
    _, resident, in_files, *_ = os.pread(statistics, 256, 0).split()
    return (int(resident) - int(in_files)) * mmap.PAGESIZE
