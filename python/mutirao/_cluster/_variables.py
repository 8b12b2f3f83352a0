"""The caller's environment variables: sends them for `inherit_env=True`, and names those that calls have missed.

Values go only to the bridge, which treats them as `--inherit-env` does. A job has just their set and a keyed digest.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import os
import secrets
from concurrent.futures import Future, wait
from typing import Any

from .._console import note
from .._worker._environ import ROUTINE, checksum
from ._bridge import Bridge, Fields

# How long a call waits for changed variables to be stored, in seconds. A callback may keep the answer from being read.
_WAIT = 5

# A program that makes an executor for each step hears of each variable once.
_named: set[str] = set()


class Variables:
    """Those of one executor, whose lock guards `refresh`."""

    def __init__(self, bridge: Bridge) -> None:
        self._bridge = bridge
        self._request: Fields = {}
        self._snapshot: object = None
        # Names the inherited variables that differ from the last run of an updated batch.
        self.change = ""
        # All that the program had at any `submit`.
        self._seen: dict[str, str] = {}
        # With `inherit_env`, the bridge's answer for the present values.
        self._stored: Future[Fields] | None = None

    def inherit(self, has_conda: bool, updated_batch: str | None) -> None:
        """Sends the variables with all further calls."""
        # The workers of a private cluster have the variables already.
        self._request = {"HAS_CONDA": has_conda, "BATCH": updated_batch, "STORE": not self._bridge.local}

    def refresh(self) -> Future[Fields] | None:
        """Call it for each call. Returns the answer for `add_to`, if the call inherits variables."""
        # Reading `os.environ` itself would take longer than all the rest of a call.
        present = getattr(os.environ, "_data", os.environ)
        if present == self._snapshot:
            return self._stored
        self._snapshot = dict(present)
        self._seen.update(os.environ)
        if self._request:
            # Jupyter's variables describe its session.
            text = "".join(f"{name}={value}\0" for name, value in os.environ.items() if not name.startswith("JPY_"))
            encoded = base64.b64encode(os.fsencode(text)).decode()
            stored: Future[Fields] = Future()
            self._stored = stored
            request = {"TASK": "INHERIT", "VARIABLES": encoded, **self._request}
            self._bridge.send(request, lambda answer: self._hear(answer, stored))
            # Two runs are compared by the values with which they begin.
            self._request["BATCH"] = None
            wait([self._stored], _WAIT if self._bridge.may_wait() else 0)
        return self._stored

    def _hear(self, answer: Fields, stored: Future[Fields]) -> None:
        if "ERROR" in answer:
            self._snapshot = None
        if changed := answer.get("CHANGED"):
            self.change = f"{', '.join(changed)} changed"
        stored.set_result(answer)

    def identity(self, digest: str) -> str:
        """Adds the inherited values to the digest of a call. It equals no other while they are on their way."""
        if self._stored is None:
            return digest
        values = self._stored.done() and self._stored.result().get("DIGEST") or secrets.token_hex(16)
        return hashlib.sha256(f"{digest} {values}".encode()).hexdigest()[: len(digest)]

    def name_missed(self, report: Any) -> None:
        """Takes what `_environ.report` has returned. A neighbour may send anything instead."""
        with contextlib.suppress(TypeError, ValueError):
            for name, is_own, assigned in report:
                if name in _named or not self._seen.get(name) or checksum(self._seen[name]) == assigned:
                    continue
                is_withheld = name in self._bridge.not_inherited
                if (is_own or not (is_withheld or ROUTINE.fullmatch(name))) and (is_withheld or not self._request):
                    _named.add(name)
                    inherit = "" if is_withheld else "inherit_env=True, or "
                    note(
                        f"a call looked up ${name}, which is set here but not on its worker; pass "
                        f"{inherit}env={{{name!r}: ...}}"
                    )


def add_to(job: Fields, answer: Fields) -> None:
    """Gives a job the variables that the bridge has stored."""
    if not answer["SET"]:
        return
    job.update(VARIABLES=answer["SET"], LOCAL=True)
    params = job["PARAMS"]
    # A worker remembers a failed setup for a while, which must not affect a run with another active environment.
    active = checksum(repr([os.getenv("VIRTUAL_ENV"), os.getenv("CONDA_PREFIX")]))
    params.update(inherited=answer["DIGEST"], setup={**params["setup"], "run": f"{params['setup']['run']}-{active}"})
