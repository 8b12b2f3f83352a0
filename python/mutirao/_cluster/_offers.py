"""Spares large arguments the way through the master, on which they are hashed and stored several times.

If the master has just one worker, that is probably on this machine. So a few calls at a time are *offered* without
their files. A process that cannot read them here gives an empty answer, and runs nothing. That call is sent again, and
from then on all files travel.
"""

from __future__ import annotations

import heapq
import itertools
import os
import sys
from collections.abc import Collection
from concurrent.futures import Future
from typing import TYPE_CHECKING

from .._errors import ClusterError
from .._worker import _sandbox

if TYPE_CHECKING:
    from .._pickling._arguments import Pickled
    from .._pickling._shared import File
    from ._bridge import Fields
    from ._calls import Call, Calls

# Fewer bytes travel quickly enough.
_MIN_BYTES = 2 << 20


class Offer(str):
    """The caller's directory in the request of an offered call."""

    def resolve(self, inputs: str | None, pickled: Pickled) -> str | None:
        """On a worker: the directory that has the files of this call, if any."""
        name = next(part for part in itertools.chain(*pickled) if isinstance(part, str))
        if inputs and os.path.exists(os.path.join(inputs, name)):
            return inputs
        if sys.platform == "win32" or _sandbox.IS_CONFINED or not os.access(os.path.join(self, name), os.R_OK):
            return None
        # On another machine, any user could have made a directory with this name.
        return self if os.lstat(self).st_uid == os.getuid() else None


class Offers:
    """Holds calls back until they can be offered, or until their files have travelled. `Bridge.lock` guards it."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._bridge = calls.bridge
        self._is_offering = sys.platform != "win32" and not calls.outlive_program
        self._most_offered = 0
        self._turns = itertools.count()
        self._waiting: list[tuple[int, Call, Fields]] = []
        self._offered: dict[Call, int] = {}
        self._uploads: dict[tuple[object, ...], Future[Fields]] = {}

    def takes(self, files: Collection[File]) -> bool:
        return self._is_offering and sum(file.size for file in files) >= _MIN_BYTES

    def submit(self, call: Call, job: Fields) -> None:
        with self._bridge.lock:
            turn = next(self._turns)
            heapq.heappush(self._waiting, (turn, call, job))
        # It must not wait behind a callback of the user.
        Future.add_done_callback(call, self._send_due)
        if turn == 0:
            self.count_workers()
        self._send_due()

    def count_workers(self) -> None:
        """Call it now and then, because workers may join."""

        def hear(answer: Fields) -> None:
            workers = answer.get("WORKERS", [])
            if len(workers) == 1:
                # Those that wait keep the slots busy, and make neighbours lend.
                self._most_offered = 2 * workers[0]["SLOTS"] + 4
            else:
                self._is_offering = False
            self._send_due()

        if self._is_offering and self._waiting:
            self._bridge.send({"TASK": "WORKERS"}, hear)

    def send_again(self, call: Call) -> bool:
        """Handles an empty answer. Returns false unless the call was offered."""
        with self._bridge.lock:
            if call not in self._offered or not self._calls.take_back(call):
                return False
            self._is_offering = False
            heapq.heappush(self._waiting, (self._offered.pop(call), call, dict(call.job)))
        self._send_due()
        return True

    def _send_due(self, _: object = None) -> None:
        failed = []
        with self._bridge.lock:
            self._offered = {call: turn for call, turn in self._offered.items() if not call.done()}
            while self._waiting:
                turn, call, job = self._waiting[0]
                if not call.files:
                    # It was cancelled.
                    heapq.heappop(self._waiting)
                elif self._is_offering:
                    if len(self._offered) >= min(self._most_offered, self._calls.limit):
                        break
                    heapq.heappop(self._waiting)
                    self._offered[call] = turn
                    self._calls.submit(call, job)
                elif (answer := self._upload(call.files, job["FILES"])) is None:
                    break
                elif "ERROR" in answer:
                    heapq.heappop(self._waiting)
                    failed.append((call, ClusterError(answer["DETAIL"])))
                else:
                    heapq.heappop(self._waiting)
                    job["PARAMS"]["resident"]["has_inputs"] = True
                    self._calls.submit(call, {**job, "FILES": answer["SET"]})
        for call, error in failed:
            self._calls.fail(call, error)

    def _upload(self, files: Collection[File], kit: str) -> Fields | None:
        """The answer that names a set with the kit and these files. `None` while they travel."""
        paths = sorted(str(file.path) for file in files)
        key = (self._bridge.moves, kit, *paths)
        if key not in self._uploads:
            upload = self._uploads[key] = self._bridge.ask({"TASK": "UPLOAD", "PATHS": paths, "WITH": kit})
            upload.add_done_callback(self._send_due)
            return None
        return self._uploads[key].result() if self._uploads[key].done() else None
