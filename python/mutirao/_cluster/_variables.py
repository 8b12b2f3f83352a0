"""The caller's environment variables. The bridge chooses those that jobs get, as for the commands, and stores them.

Values go only to the bridge. A job has just their set and a keyed digest. The choice depends on which variables the
sent code, arguments and files name, so those are searched for the few names that would change it.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import os
import re
import secrets
import stat
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING

from .._console import note
from ._bridge import Bridge, Fields

if TYPE_CHECKING:
    from .._code._kit import Kit
    from .._files._declared import Files

# How long a call waits for changed variables to be stored, in seconds. A callback may keep the answer from being read.
_WAIT = 5

# A larger file is taken for data, which names no variable.
_MAX_TEXT_BYTES = 1 << 20

# Turns all bytes but those of words into blanks.
_ONLY_WORDS = re.sub(rb"\W", b" ", bytes(range(256)))

# Jupyter and pytest describe their sessions in these, and a worker the process of a call.
_OF_SESSION = re.compile(r"JPY_.*|PYTEST_CURRENT_TEST|RESIDENT_(DIR|KIT|FRAMES|GUEST|DEADLINE_MS)")

# These tell this Python where its modules are. `_imports` gives a call the directories that its worker can use.
_OF_THIS_PYTHON = ("PYTHONPATH", "PYTHONHOME", "PYTHONPYCACHEPREFIX")

# A program that makes an executor for each step hears each note once.
_told: set[str] = set()


class Variables:
    """Those of one executor, whose lock guards `refresh`. Calls get none until `pass_on` is called."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._request: Fields = {}
        self._given: Collection[str] = ()
        self._wants_neighbours = False
        self._snapshot: object = None
        # Names the variables that differ from the last run of an updated batch.
        self.change = ""
        # The names that were found, and those that are still searched for.
        self._named: set[bytes] = set()
        self._wanted: set[bytes] = set()
        # What has been searched: the number of the kit's words, the upload, and its files with their names.
        self._word_count = -1
        self._upload: object = None
        self._stamps: dict[str, tuple[int, int]] = {}
        self._wanted_in_files: set[bytes] = set()
        # The bridge's answer for the present values, and the credentials that the last answer has left out.
        self._stored: Future[Fields] | None = None
        self._withheld: list[str] = []

    def pass_on(
        self, has_all: bool, given: Collection[str], has_conda: bool, wants_neighbours: bool, updated_batch: str | None
    ) -> None:
        """Sends variables with all further calls. `has_all` adds the credentials, and calls have the `given` anyway."""
        # The workers of a private cluster have the variables already, so only their digest is of use.
        is_stored = not self._bridge.local
        if is_stored or updated_batch:
            mode = "ALL" if has_all else "DEFAULT"
            self._request = {"MODE": mode, "HAS_CONDA": has_conda, "BATCH": updated_batch, "STORE": is_stored}
            self._given = () if has_all else {*given, *_OF_THIS_PYTHON}
            self._wants_neighbours = wants_neighbours and is_stored

    def refresh(self, pickles: Iterable[bytes | str], kit: Kit, files: Files | None) -> Future[Fields] | None:
        """Call it for each call, before the kit is written. Returns the answer for `add_to`, if there is a request."""
        if not self._request:
            return None
        # Reading `os.environ` itself would take longer than all the rest of a call.
        present = getattr(os.environ, "_data", os.environ)
        is_stale = present != self._snapshot
        if is_stale:
            self._snapshot, self._word_count = dict(present), -1
            if self._request["MODE"] == "DEFAULT":
                self._wanted = set(map(os.fsencode, self._names())).difference(self._named)
                self._wanted.difference_update(map(os.fsencode, self._bridge.not_inherited))
        if self._wanted:
            is_stale |= self._search(it for it in pickles if isinstance(it, bytes))
            if kit.has_changed or len(kit.words) != self._word_count:
                self._word_count = len(kit.words)
                is_stale |= self._search(kit.texts())
        if is_stale:
            self._ask()
        # By now, there may be no name left for which it is worth reading the files.
        if files and self._wanted and self._search(self._unsearched_texts(files)):
            self._ask()
        return self._stored

    def _names(self) -> list[str]:
        return [name for name in os.environ if name not in self._given and not _OF_SESSION.fullmatch(name)]

    def _search(self, texts: Iterable[bytes]) -> bool:
        """Returns whether the texts have one of the wanted names as a word."""
        count = len(self._named)
        for text in texts:
            if found := {name for name in self._wanted if name in text}:
                self._named |= found.intersection(text.translate(_ONLY_WORDS).split())
                self._wanted -= self._named
        return len(self._named) != count

    def _unsearched_texts(self, files: Files) -> Iterator[bytes]:
        if not self._wanted <= self._wanted_in_files:
            self._wanted_in_files, self._upload, self._stamps = set(self._wanted), None, {}
        if self._upload is files.uploaded or not files.uploaded.done():
            return
        self._upload = files.uploaded
        for path in files.sent_paths():
            with contextlib.suppress(OSError):
                status = os.stat(path)
                stamp = status.st_size, status.st_mtime_ns
                if stat.S_ISREG(status.st_mode) and stamp[0] <= _MAX_TEXT_BYTES and self._stamps.get(path) != stamp:
                    self._stamps[path] = stamp
                    with open(path, "rb") as file:
                        start = file.read(4096)
                        yield b"" if b"\0" in start else start + file.read()

    def _ask(self) -> None:
        stored: Future[Fields] = Future()
        self._stored = stored
        request = {**request_for(self._names(), map(os.fsdecode, self._named)), **self._request}
        self._bridge.send(request, lambda answer: self._hear(answer, stored))
        # Two runs are compared by the values with which they begin.
        self._request["BATCH"] = None
        if wait([stored], _WAIT if self._bridge.may_wait() else 0).done and not self._wants_neighbours:
            # In the lab, only a credential needs to be named.
            self._wanted.intersection_update(map(os.fsencode, self._withheld))

    def _hear(self, answer: Fields, stored: Future[Fields]) -> None:
        if "ERROR" in answer:
            self._snapshot = None
        if changed := answer.get("CHANGED"):
            self.change = f"{', '.join(changed)} changed"
        self._withheld = answer.get("WITHHELD") or []
        if self._wants_neighbours and answer.get("LAB_ONLY"):
            _tell_once("the calls stay in this lab, because they name one of your credentials; env= would send it")
        stored.set_result(answer)

    def identities(self, digests: list[str]) -> list[str]:
        """Adds the values to the digests of a call, of which the first is the present one and the others are former.

        They equal no others while the values are on their way.
        """
        values = "none"
        if self._stored:
            values = self._stored.done() and self._stored.result().get("DIGEST") or secrets.token_hex(16)
        added = [hashlib.sha256(f"{digest} {values}".encode()).hexdigest()[: len(digest)] for digest in digests]
        # Up to release 0.7.0, only `inherit_env=True` added them. `Freshness` judges the other calls of that time.
        return added if self._request.get("MODE") == "ALL" or self.change else [added[0], *digests]

    def add_to(self, job: Fields, answer: Fields) -> None:
        """Gives a job the variables that the bridge has stored."""
        if not answer["SET"]:
            return
        if self._request["MODE"] == "DEFAULT":
            return add_chosen(job, answer)
        job.update(VARIABLES=answer["SET"], LOCAL=True)
        params = job["PARAMS"]
        # A worker remembers a failed setup for a while, which must not affect a run with another active environment.
        run = f"{params['setup']['run']}-{answer['DIGEST']}"
        params.update(inherited=answer["DIGEST"], setup={**params["setup"], "run": run})

    def tell_of_withheld(self) -> None:
        """Call it when a call has failed."""
        if self._withheld and self._request["STORE"]:
            name = self._withheld[0]
            _tell_once(
                f"the call did not get the credentials {listing_of(self._withheld)}; if it needs one, pass "
                f"env={{{name!r}: ...}}, or inherit_env=True"
            )


def request_for(names: Iterable[str], named: Iterable[str]) -> Fields:
    """Offers these variables of this program to the bridge. The jobs have the `named` ones in their texts."""
    text = "".join(f"{name}={value}\0" for name in names if (value := os.environ.get(name)) is not None)
    return {"TASK": "INHERIT", "VARIABLES": base64.b64encode(os.fsencode(text)).decode(), "TEXTS": sorted(named)}


def add_chosen(job: Fields, answer: Fields) -> None:
    """Gives a job the variables that the bridge has chosen and stored in the mode `DEFAULT`."""
    job["VARIABLES"] = answer["SET"]
    job["PARAMS"]["terminal"]["variables"] = answer["KEY"]
    if answer["LAB_ONLY"]:
        job["LAB_ONLY"] = True


def listing_of(names: Iterable[str]) -> str:
    return ", ".join(f"${name}" for name in names)


def _tell_once(text: str) -> None:
    if text not in _told:
        _told.add(text)
        note(text)
