"""`input=`, `dataset=` and `output_dir=` of one executor. The bridge sends and saves the files, as `each` does."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import os
import secrets
import stat
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from typing import TYPE_CHECKING

from .._cluster import _checkpoints
from .._cluster._bridge import Bridge, Fields
from .._cluster._keywords import with_keywords
from .._console import note
from .._errors import ClusterError, JobError
from .._worker._workdir import is_of_machine, is_within
from . import _disks
from ._missing import HOW_TO_APPEND, some_of

if TYPE_CHECKING:
    from .._cluster._calls import Call

# Up to so many files are looked at for each call. More are looked at for a tenth of the time while calls are open.
FEW = 200

# How long a call waits for changed files to be sent, in seconds. A callback may keep the answer from being read.
WAIT = 5

_SAVES_ALL = "project=True saves all changes"


class Files:
    _manifest: tuple[str, dict[str, str]] | None = None

    def __init__(
        self,
        bridge: Bridge,
        inputs: list[str],
        datasets: list[str],
        output_dir: str | None,
        checkpoint: list[str],
        update: bool,
        may_leave_lab: bool,
    ) -> None:
        """Sends the files. Raises `OSError` if one is missing, and `ClusterError` if they cannot be sent."""
        self.has_inputs = bool(inputs) or not all(map(os.path.isabs, datasets))
        # Whether each call has a directory of its own.
        self.has_directory = self.has_inputs or output_dir is not None or bool(checkpoint)
        self.output_dir = output_dir
        self._checkpoint = checkpoint
        self._warnings = _checkpoints.Warnings()
        self.datasets = list(map(os.path.abspath, datasets))
        self._bridge = bridge
        self._paths = [os.path.abspath(path) for path in (*inputs, *datasets)]
        self.base = os.getcwd()
        self._declared = {*map(os.path.abspath, inputs), *(os.path.abspath(it) for it in datasets if it[:1] != os.sep)}
        self._declared.update(filter(None, [output_dir]))
        self.relocated = functools.lru_cache(1024)(self._relocate)
        self._project = {"BASE": self.base, "INPUT": inputs, "DATASET": datasets, "OUTPUT_DIR": self.output_dir}
        self._update = update
        self._may_leave_lab = may_leave_lab
        self._due = 0.0
        self._has_told = False
        for path in (*inputs, *datasets):
            os.stat(path)
        if self.output_dir:
            os.makedirs(self.output_dir, exist_ok=True)
        self._send(self._look())
        self._await_first()

    def _await_first(self) -> None:
        if "DIGEST" not in (answer := self.uploaded.result()):
            reason = with_keywords(answer["DETAIL"])
            raise ClusterError(f"the files cannot be sent: {reason}")

    def declares(self, path: str) -> bool:
        """Whether calls have this absolute path among their files, or their output directory."""
        return path in self._declared or path != (above := os.path.dirname(path)) and self.declares(above)

    def _relocate(self, files: str) -> Future[Fields]:
        return self._bridge.ask({"TASK": "RELOCATE", "SET": files, "PROJECT": self._project})

    def _send(self, stamps: dict[str, object]) -> None:
        self._stamps = stamps
        # Its answer names the set, and has the `PARAMS` for the datasets.
        project = {**self._project, "UPDATE": self._update}
        self._upload({"PROJECT": project})

    def _upload(self, fields: Fields) -> None:
        self.uploaded = self._bridge.ask({"TASK": "UPLOAD", "PATHS": [], "NEIGHBOURS": self._may_leave_lab, **fields})

    def has_private_file(self) -> bool:
        """Whether the last upload is known to keep its calls in the lab."""
        return self.uploaded.done() and "LAB_ONLY" in self.uploaded.result()

    def sent_paths(self) -> Iterable[str]:
        """The absolute paths of the inputs, including those in directories, at the last upload."""
        datasets = {*self.datasets, *map(os.path.realpath, self.datasets)}
        below = tuple(os.path.join(path, "") for path in datasets)
        return (path for path in self._stamps if path not in datasets and not path.startswith(below))

    def _look(self) -> dict[str, object]:
        begun = time.monotonic()
        stamps: dict[str, object] = {}
        listed = set()
        paths = list(self._paths)
        for path in paths:
            with contextlib.suppress(OSError):
                status = _disks.current_stat(path)
                is_directory = stat.S_ISDIR(status.st_mode)
                stamps[path] = is_directory or (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
                if is_directory and (real := os.path.realpath(path)) not in listed:
                    listed.add(real)
                    below = (os.path.join(real, name) for name in os.listdir(real) if name != "__pycache__")
                    paths.extend(entry for entry in below if entry != self.output_dir)
        self._due = begun + 10 * (time.monotonic() - begun)
        return stamps

    def _has_failed(self) -> bool:
        return self.uploaded.done() and "ERROR" in self.uploaded.result()

    def refresh(self, calls: dict[str, Call]) -> bool:
        """Sends the files again if they have changed, and returns whether it has. `calls` are the open ones."""
        if len(calls) > 1 and len(self._stamps) > FEW and time.monotonic() < self._due:
            return False
        stamps = self._look()
        if stamps == self._stamps and not self._has_failed():
            return False
        self._send(stamps)
        concurrent.futures.wait([self.uploaded], WAIT if self._bridge.may_wait() else 0)
        return True

    def digest(self) -> str:
        """Stands for the contents of the inputs and datasets. It equals no other while they are on their way."""
        answer = self.uploaded.result() if self.uploaded.done() else {}
        return f"{self.has_directory} {answer.get('DIGEST') or secrets.token_hex(16)}"

    def manifest(self) -> dict[str, str] | None:
        """With `update=True`, the entries for which `digest` stands, if they are known. See `_inputs`."""
        answer = self.uploaded.result() if self.uploaded.done() else {}
        if "CONTENTS" in answer:
            entries = {_decoded(name): _decoded(content) for name, content in answer.pop("CONTENTS").items()}
            # Workers record no reads in the system's directories, and the manifest stands for those in a project.
            root = getattr(self, "root", None)
            is_unrecorded = any(is_of_machine(it) or (root and is_within(it, root)) for it in self.datasets)
            entries["/"] = ("!" if is_unrecorded else "f") + answer["DIGEST"][32:]
            self._manifest = answer["DIGEST"], entries
        return self._manifest[1] if self._manifest and self._manifest[0] == answer.get("DIGEST") else None

    def save(self, job: Fields, report: Fields, then: Callable[[JobError | None], None]) -> None:
        """Saves what a job has written. `report`: what `Home.read` has returned for it."""
        appended: Collection[str] = report.get("appended", ())

        def finish(answer: Fields) -> None:
            aside = answer.get("SET_ASIDE")
            if aside and not self._has_told:
                self._has_told = True
                note(f"calls replaced files that you or other calls wrote; every version is kept, see {some_of(aside)}")
            if warning := answer.get("WARNING"):
                note(warning)
            if left := answer.get("LEFT") if report.get("is_relocated") else None:
                note(f"a call wrote {some_of(left)} outside its directory and output_dir=; {_SAVES_ALL}")
            problem = answer.get("DETAIL")
            if common := set(appended).intersection(answer.get("REPEATED", ())):
                problem = f"several calls append to {some_of(common)}, and each has its own copy; {HOW_TO_APPEND}"
            then(JobError(f"the files of job {job['JOB_ID']} are incomplete: {problem}") if problem else None)

        self._warnings.report(job)
        attached = attached_to(job)
        if attached.get("COUNT") == 0 and not attached.get("PATHS"):
            return then(None)
        # The bridge must know whether a neighbour has written the files. It does not need the call's answer.
        result = {name: value for name, value in (job.get("RESULT") or {}).items() if name == "mutirao.origin"}
        request = {"TASK": "COLLECT", "JOB_ID": job["JOB_ID"], "RESULT": {**result, "mutirao.files": attached}}
        if report.get("is_relocated"):
            # The rest of the result tells the worker's files from those of the call.
            request.update(RELOCATED=self._project, RESULT=job.get("RESULT") or {})
        self._bridge.send({**request, "PATH": self.output_dir}, finish)

    def leave(self, job: Fields, directory: str) -> list[str]:
        """For a job whose files are not saved. Returns what it has written in `directory` besides its checkpoint."""
        self._warnings.report(job)
        return [path for path in written_by(job, directory) if not _checkpoints.is_part(path, self._checkpoint)]


def _decoded(text: str) -> str:
    """The bridge writes a name with one character for each byte."""
    return os.fsdecode(text.encode("latin-1"))


def written_by(job: Fields, directory: str) -> list[str]:
    """The files that a call has written in its own directory, as far as its result names them."""
    paths = attached_to(job).get("PATHS")
    names = paths if isinstance(paths, dict) else ()
    return [path.removeprefix(directory) for path in names if path.startswith(directory)]


def attached_to(job: Fields) -> Fields:
    result = job.get("RESULT")
    attached = result.get("mutirao.files") if isinstance(result, dict) else None
    return attached if isinstance(attached, dict) else {}
