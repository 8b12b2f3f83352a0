"""With `project=` and `max_workers=1`, a call gets its files only when the calls before it have ended.

The thread "mutirao-turns" then sends it, because that needs answers, for which the thread that reads cannot wait.
"""

from __future__ import annotations

import concurrent.futures
import queue
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._calls import Call


class Turns:
    def __init__(self) -> None:
        self._line: queue.SimpleQueue[tuple[Call, Callable[[], None]] | None] = queue.SimpleQueue()
        # It starts now, because no thread can start while the interpreter ends.
        self.thread = threading.Thread(target=self._serve, name="mutirao-turns", daemon=True)
        self.thread.start()

    def add(self, call: Call, send: Callable[[], None] = lambda: None) -> None:
        """Calls `send` once all earlier calls are done, unless this one is cancelled by then. It must not raise."""
        self._line.put((call, send))

    def end(self) -> None:
        self._line.put(None)

    def _serve(self) -> None:
        for call, send in iter(self._line.get, None):
            if not call.done():
                send()
            # An idle thread must keep neither the executor nor a result alive.
            del send
            concurrent.futures.wait([call])
            del call
