"""Checks the files that a stored result depends on and that only workers have, with a short job of its own."""

from __future__ import annotations

import base64
import json
import pickle
import secrets
import zlib
from typing import NamedTuple

from .._cluster import _results
from .._cluster._bridge import Fields
from .._files._contents import content_of
from .._files._missing import some_of, with_resident
from .._pickling import _data
from .._pickling._answers import unpack
from .._worker._observer import MISSING
from .._worker._workdir import NotAtHome
from ._journal import stamp_of

# The check needs the call's kind of worker, but none of its resources.
_PLACEMENT = ("NEEDS", "LOCAL", "LAB_ONLY")
_KEPT_OPTIONS = ("TASK", "SERVICE", "BATCH", "WAIT_MS", "BASE64", "TIMEOUT_MS", *_PLACEMENT, "FILES", "VARIABLES")


class RemoteFile(NamedTuple):
    """An access as `_reads` has recorded it, with the hash of the file's content if that is known."""

    kind: str
    path: str
    stamp: str
    content: str


def job_to_check(job: Fields, files: list[RemoteFile]) -> Fields:
    """Turns the job of a call into one that runs `first_change`."""
    directory, _, (_, *others) = pickle.loads(base64.b64decode(job["PARAMS"]["resident"]["request"]))
    call = pickle.dumps((first_change, (zlib.compress(json.dumps(files).encode()),), {}))
    request = base64.b64encode(pickle.dumps((directory, None, (([call], []), *others)), 5)).decode()
    key = secrets.token_hex(16)
    options = {name: job[name] for name in _KEPT_OPTIONS if name in job}
    return {**options, "PARAMS": with_resident(job, request=request)["PARAMS"], "ID": key, "KEY": key}


def first_change(compressed: bytes) -> str:
    """Runs on a worker. Returns the path of a changed file, or an empty string. Another worker may have a copy."""
    for file in map(RemoteFile._make, json.loads(zlib.decompress(compressed))):
        now = stamp_of(file.kind, file.path)
        if now == MISSING:
            raise NotAtHome(file.path)
        if content_of(file.path) != file.content if file.content else now.split()[:2] != file.stamp.split()[:2]:
            return file.path
    return ""


def reason_in(job: Fields) -> str | None:
    """Why the stored result cannot be used, according to the job from `job_to_check`."""
    try:
        if job["STATUS"] == "OK" and _results.has_answer(job):
            path = _data.load_data(unpack(base64.b64decode(job["RESULT"]["ANSWER"])).pickled)
            return f"{some_of([path])} has changed on a worker" if path else None
    except Exception:
        # A neighbour can answer anything, and the call can simply run again.
        pass
    return "no worker could confirm the files that only workers have"
