"""Tells the caller once who cannot help with its calls and why, and when they wait for an installation."""

from __future__ import annotations

import logging
import os
import time

from .._console import note
from ._bridge import Bridge, Fields
from ._keywords import with_keywords

# The shortest time between two questions, in seconds.
_PAUSE = 0.1

_SEND = "Pass project=True to send your files and packages, or name them with input=, dataset= and packages="

_IDLE_NEIGHBOURS = (
    "calls are waiting while neighbours are idle; to send them there too, with their code and files, pass "
    "neighbours=True"
)

# How programs report, in lower case, that a file or package is missing.
_SIGNS_OF_MISSING = ("not found", "notfound", "no such file", "no module", "importerror", "no package", "status 127")

# A program that makes an executor for each step hears of each worker once.
_told: set[str] = set()


def wants_neighbours() -> bool:
    """Whether the user has made neighbours the default, as for the commands."""
    return os.environ.get("NODE_NEIGHBOURS") == "1"


class Advisor:
    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self.suggests_neighbours = False
        self._installations: set[str] = set()
        # The workers on which calls are known to fail.
        self._failing: set[str] = set()
        self._asked_at = -_PAUSE
        # The call to ask about, and whether it has packages.
        self._key = ""
        self._installs = False
        self._is_asking = False

    def follow(self, job: Fields, has_wheels: bool) -> None:
        """Takes a call that is being sent."""
        self._key = job["KEY"]
        self._installs = has_wheels or "conda" in job["PARAMS"]

    def ask(self, is_last: bool) -> None:
        """Does not wait for the answer. `is_last`: no call is open, so that one more question is enough."""
        with self._bridge.lock:
            key = self._key
            is_needless = self._bridge.local and not self._installs
            if not key or self._is_asking or is_needless or time.monotonic() < self._asked_at + _PAUSE:
                return
            self._key = "" if is_last else key
            self._asked_at = time.monotonic()
            self._is_asking = True
        self._bridge.send({"TASK": "WHY", "KEY": key}, self._hear)

    def _hear(self, answer: Fields) -> None:
        for text in answer.get("NOTES", []):
            _tell_once(with_keywords(text), _told, logging.WARNING)
        if self.suggests_neighbours and answer.get("IDLE_NEIGHBOURS"):
            _tell_once(_IDLE_NEIGHBOURS, _told, logging.WARNING)
        failing = {facts["OF"]: facts["WHY"] for facts in answer.get("FACTS", []) if "WHY" in facts}
        if new := [why for worker, why in failing.items() if worker not in self._failing]:
            self._failing.update(failing)
            text = with_keywords("; ".join(new))
            is_missing = any(sign in text.lower() for sign in _SIGNS_OF_MISSING)
            _tell_once(f"{text}. {_SEND}" if is_missing else text, _told, logging.WARNING)
        if self._installs and "INSTALLING" in answer:
            _tell_once(answer["INSTALLING"], self._installations, logging.INFO)
        self._is_asking = False


def _tell_once(text: str, told: set[str], level: int) -> None:
    if text not in told:
        told.add(text)
        note(text if text.isprintable() else ascii(text), level)
