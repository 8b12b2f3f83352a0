"""Enforces `timeout=` in the process of a call, and shows where the call was.

At the limit, the call's SIGTERM handler runs, if it has one. The process then exits without an answer, at the latest
when the grace period is over. A call that holds the interpreter's lock can be neither signalled nor stopped by Python
code, so `faulthandler` ends that one after the grace period.

A call with a checkpoint is stopped by its worker instead, as a command is. Its process only shows where it was.
"""

from __future__ import annotations

import datetime
import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Callable

# The grace period without `stop_within=`, in seconds. Commands have the same.
_GRACE = 2.0

# The stack is taken so many seconds before the worker's deadline, because SIGTERM may end the process at once.
_LEAD = 0.1


def leave_signals_to_main_thread() -> None:
    """For the threads of this package. If one of them took SIGTERM, a sleeping call would not run its handler."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


class TimeLimit:
    def __init__(self, errors: int, flush: Callable[[], None]) -> None:
        """`errors`: the descriptor that gets the stack. `flush` passes on what the call has printed."""
        self._seconds = float(os.environ.pop("MUTIRAO_TIME_LIMIT", 0))
        self._grace = float(os.environ.pop("MUTIRAO_STOP_WITHIN", _GRACE))
        self._errors = errors
        self._flush = flush
        self._lock = threading.Lock()
        # When the time of the running call is over, by the monotonic clock.
        self._deadline: float | None = None
        self._has_expired = False
        if self._seconds:
            threading.Thread(target=self._watch, name="time limit", daemon=True).start()
        if of_worker := os.environ.pop("RESIDENT_DEADLINE_MS", ""):
            faulthandler.dump_traceback_later(max(int(of_worker) / 1000 - time.time() - _LEAD, 0.001), file=errors)

    def begin_call(self) -> None:
        if self._seconds:
            self._deadline = time.monotonic() + self._seconds
            faulthandler.dump_traceback_later(self._seconds + self._grace, exit=True, file=self._errors)

    def end_call(self) -> None:
        """Raises `SystemExit` if the call has taken too long, because its handler may have cut the work short."""
        if not self._seconds:
            return
        with self._lock:
            self._expire_if_due()
            self._deadline = None
        if self._has_expired:
            self._flush()
            sys.exit(1)
        faulthandler.cancel_dump_traceback_later()

    def _expire_if_due(self) -> bool:
        """Returns whether the time has run out just now."""
        if self._has_expired or self._deadline is None or time.monotonic() < self._deadline:
            return False
        self._has_expired = True
        # The caller recognises this line, which `faulthandler` prints too.
        os.write(self._errors, f"Timeout ({datetime.timedelta(seconds=self._seconds)})!\n".encode())
        faulthandler.dump_traceback(self._errors)
        return True

    def _watch(self) -> None:
        leave_signals_to_main_thread()
        while not self._has_expired:
            # No call that begins during this sleep can be due before its end.
            deadline = self._deadline
            time.sleep(self._seconds if deadline is None else max(deadline - time.monotonic(), 0))
            with self._lock:
                if self._expire_if_due():
                    self._terminate()

    def _terminate(self) -> None:
        if sys.platform != "win32" and callable(signal.getsignal(signal.SIGTERM)):
            # Only a signal to the main thread interrupts its sleep.
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        else:
            os._exit(1)
