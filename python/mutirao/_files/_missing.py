"""Has the bridge judge what `_workdir` reports, and words the verdict. A call that has missed something of this program
runs again at *home*, which is on an own worker that shares the program's directory.

The bridge knows nothing of imports and of `_copies`, so those are compared here. A report may come from a neighbour, so
its paths are only tested, and its modules are never imported.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import pickle
import secrets
import sys
import tempfile
from collections.abc import Callable, Collection, Hashable, Iterable
from importlib.machinery import all_suffixes
from pathlib import PurePath
from typing import NamedTuple

from .._cluster._bridge import Bridge, Fields
from .._code import _sources
from .._console import note
from .._errors import JobError, RemoteError, name_of, remote_error
from .._worker._observer import MISSING, escaped, unescaped
from .._worker._workdir import is_within, names_a_server
from . import _disks, _root
from ._copies import Look, fingerprint_of

HOW_TO_APPEND = (
    "calls can append to one file only on a disk that their workers share, so use its absolute path there, a database "
    "server, or a file for each call"
)

# The most paths that are remembered as harmless.
_MAX_HARMLESS = 100_000

# The master does not count the time for which a new job waits, so a lost attempt gets this age.
_LOST_AGE_MS = 365 * 24 * 3600 * 1000


class Lack(NamedTuple):
    """A path of this program that a call has needed."""

    path: str
    # "input", "output", "module", or "copy" if the worker has another version.
    kind: str
    # Whether an earlier call of the same process has looked for it.
    is_inherited: bool = False
    # Whether it counts even if it cannot explain the call's exception.
    is_certain: bool = True
    # The keyword argument that supplies it in a project, if there is one.
    keyword: str = ""
    # The file that the call has missed, if `path` is a directory around it.
    missed: str = ""


class Home:
    """What the calls of one executor have missed and left."""

    def __init__(self) -> None:
        # Another key gives the calls new processes.
        self.process_key = secrets.token_hex(8)
        # The kinds of calls that have found at home what they had missed.
        self.kinds: set[Hashable] = set()
        # With `project=`, the root of the project.
        self.root = ""
        # The files that were missing here too when a call looked for them. They do not count for later calls.
        self._harmless: set[str] = set()
        self._last_harmless = b""
        self._left: dict[str, None] = {}
        self._has_told = False
        self._has_told_of_lack = False
        self._has_told_of_denial = False

    def read(self, report: bytes) -> Fields:
        """Returns what `judge` takes. It raises any exception if the report is not valid.

        It has the files that the call has `appended` to, or only `is_away` if the worker has refused the call.
        `absolute` is the path of one of the call's own files that has not led to its copy, and `is_relocated` says that
        such paths work. `follows_loss` says that an earlier attempt was lost.
        """
        if report == self._last_harmless:
            return {}
        fields: Fields = json.loads(report)
        names = "is_away", "absolute", "is_relocated", "follows_loss"
        known = {name: fields[name] for name in names if name in fields}
        known["appended"] = list(map(str, fields.get("appended", ())))
        # Stored answers of releases up to 0.7.0 have a list.
        parts = [part if isinstance(part := fields.get(name), dict) else {} for name in ("own", "earlier")]
        known["observed"] = [_observed_in(part) for part in parts]
        for part, is_inherited in zip(parts, (False, True)):
            if lack := _lack_of_python(part):
                return {**known, "lacks": lack._replace(is_inherited=is_inherited)}
        for side in ("inside", "outside"):
            earlier = known["observed"][1]
            earlier[side] = {path: used for path, used in earlier[side].items() if path not in self._harmless}
        # The caller may yet edit a file of which the worker has a copy.
        if fields.keys() == {"earlier"} and not parts[1].get("copies") and not _paths_in(known["observed"]):
            self._last_harmless = report
        return known

    def judge(
        self, bridge: Bridge, report: Fields, directory: str, has_failed: bool, then: Callable[[Fields], None]
    ) -> None:
        """Calls `then` with the report, plus the `Lack` that it shows as `lacks`, or the `problem` that hides it.

        `directory` is the one for which that of the call stands, unless it has the project.
        """
        paths = _paths_in(report.get("observed", ()))
        if not paths or "lacks" in report:
            return then(report)

        def finish(answer: Fields) -> None:
            if "ERROR" in answer:
                return then({"problem": JobError(f"cannot check which files the call has used: {answer['DETAIL']}")})
            if "PATH" in answer:
                return then({**report, "lacks": _lack_in(answer, report["observed"][answer["REPORT"]])})
            self._harmless.update(paths if len(self._harmless) < _MAX_HARMLESS else ())
            then(report)

        # Version control and the script only describe the run.
        above = [directory, *map(str, PurePath(directory).parents)]
        optional = [os.path.join(place, name) for place in above for name in (".git", ".hg", ".svn")]
        optional += filter(None, [getattr(sys.modules["__main__"], "__file__", None)])
        request = {"TASK": "JUDGE", "ROOT": escaped(self.root or directory), "IS_PROJECT": bool(self.root)}
        request.update(BASE=escaped(directory), OPTIONAL=[escaped(os.path.abspath(path)) for path in optional])
        bridge.send({**request, "HAS_FAILED": has_failed, "REPORTS": report["observed"]}, finish)

    def retire_process_of(self, job: Fields) -> None:
        """Keeps new calls from it, because it may have cached what it has made without a file."""
        if job["PARAMS"]["resident"]["key"] == self.process_key:
            self.process_key = secrets.token_hex(8)

    def tell_of_lack(self, report: Fields) -> None:
        """Explains once why the other workers are idle, after a call has found at home what it had missed."""
        if not self._has_told_of_lack:
            self._has_told_of_lack = True
            lacks = report["lacks"]
            how = {"output": "would keep", "copy": "have another version of"}.get(lacks.kind, "lack")
            why = f"others {how} {lacks.path!r}"
            note(f"only workers that share your directory run these calls, because {why}; {_remedy(report, self.root)}")

    def tell_of_denial(self, job: Fields) -> None:
        """Says once what the sandbox has denied to a sandboxed user's call, and so how to leave the sandbox."""
        result = job.get("RESULT")
        if isinstance(result, dict) and result.get("SANDBOXED_USER") and not self._has_told_of_denial:
            self._has_told_of_denial = True
            note("".join(filter(str.isprintable, str(result.get("SANDBOX_DENIAL")))))

    def add_left(self, paths: Iterable[str]) -> None:
        self._left.update(dict.fromkeys(paths))

    def tell_of_left(self, is_last: bool) -> None:
        """Call it when no call is open. It names the files the first time, and any further ones at the end."""
        if self._left and (is_last or not self._has_told):
            left, self._left = self._left, {}
            self._has_told = True
            note(f"calls wrote {some_of(left)}; pass output_dir= or project=True to get such files")


def _observed_in(part: Fields) -> Fields:
    """The report for the bridge. A worker without an observer has marks in place of the ids of directories."""

    def counts(name: str) -> bool:
        above, mark = part.get("marks", {}).get(name, ("", ()))
        if names_a_server(path := unescaped(name)):
            return False
        # A path in another home stands for one in ours.
        if not mark or not is_within(path, above) or is_within(path, home) and not is_within(own_home, home):
            return True
        with contextlib.suppress(OSError, ValueError):
            # The call may have made the directory on a network disk.
            _disks.current_stat(above)
        return not _disks.are_same(tuple(mark), _disks.mark_of(above))

    observed = part.get("observed", {})
    home = unescaped(observed.get("surroundings", {}).get("home", os.devnull))
    own_home = os.path.realpath(os.path.expanduser("~")) if part.get("marks") else ""
    outside = {name: used for name, used in observed.get("outside", {}).items() if counts(name)}
    return {**observed, "inside": dict(observed.get("inside", {})), "outside": outside}


def _paths_in(observed: Iterable[Fields]) -> list[str]:
    return [path for part in observed for side in ("inside", "outside") for path in part.get(side, ())]


def _lack_of_python(part: Fields) -> Lack | None:
    for path in (path for name in part.get("modules", ()) for path in _paths_of_module(name)):
        if os.path.exists(path) and not _sources.is_installed(path):
            return Lack(path, "module")
    for path, theirs, pattern in map(Look._make, part.get("copies", ())):
        with contextlib.suppress(OSError, ValueError):
            if not names_a_server(path) and fingerprint_of(path, pattern) not in ("", theirs):
                return Lack(path, "copy")
    return None


def _lack_in(answer: Fields, observed: Fields) -> Lack:
    """`answer`: that of the bridge about this report."""
    path = unescaped(answer["PATH"]).removeprefix("\\\\?\\")
    files = (name for name, used in observed["outside"].items() if isinstance(used.get("after"), dict))
    is_file = os.path.basename(answer["PATH"]) in map(os.path.basename, files)
    name = {"output": "" if is_file else "output_dir"}.get(answer["OPTION"], answer["OPTION"])
    keyword = f"{name}={unescaped(answer['TYPED'])!r}" if name else ""
    absent = (unescaped(name) for name, used in observed["outside"].items() if used.get("before", MISSING) == MISSING)
    missed = next((it for it in absent if is_within(it, path) and not names_a_server(it) and os.path.exists(it)), "")
    kind = "output" if answer["IS_OUTPUT"] else "input"
    return Lack(path, kind, answer["REPORT"] > 0, answer["IS_CERTAIN"], keyword, missed)


def _remedy(report: Fields, root: str) -> str:
    """`root`: that of the project, if calls have it."""
    lack: Lack = report["lacks"]
    add = "add" if root else "pass project=True and"
    is_inside = _root.name_in(root or _root.root_of(os.getcwd()), lack.path) is not None
    if not is_inside and any(is_within(path, lack.path) for path in report.get("appended", ())):
        return HOW_TO_APPEND
    if "absolute" in report:
        return "calls have it, but no worker can show it at its absolute path, so use a relative one"
    if is_inside and root:
        return (
            "it was not sent, because it is an environment, is listed in .mutiraoignore, or was written after the call "
            "was submitted"
        )
    if is_inside:
        others = {"output": "", "module": ", or import it in your function"}
        return f"pass project=True{others.get(lack.kind, ', or send it with input= or dataset=')}"
    if _is_of_mkdtemp(lack.path):
        return (
            "workers do not have your temporary directories. For a cache, pass a name such as '~/.cache/fit', which "
            f"each worker has for itself. For files that you need, {add} input= or output_dir= with that directory"
        )
    if lack.keyword:
        return f"{add} {lack.keyword}"
    if lack.kind == "output":
        return f"write it into a directory of its own, and {add} output_dir= with that"
    return f"{add} input= with the files that it needs"


def _is_of_mkdtemp(path: str) -> bool:
    temporary = os.path.realpath(tempfile.gettempdir())
    name = path[len(temporary) + 1 :].partition(os.sep)[0]
    # A program that runs in such a directory has its data there.
    has_program = is_within(os.getcwd(), os.path.join(temporary, name))
    return is_within(path, temporary) and name.startswith(tempfile.gettempprefix()) and not has_program


def absolute_in(report: Fields, root: str) -> str | None:
    """The absolute path in the project that a call has used on a worker that shows the project elsewhere."""
    lacks = report.get("lacks")
    is_denied = report.get("is_denial") and lacks and _root.name_in(root, lacks.path) is not None
    return str(lacks.path) if lacks and is_denied else report.get("absolute")


def with_absolute(report: Fields, declares: Callable[[str], bool]) -> Fields:
    """Adds `absolute` if a call has a lack, and has used a declared file by such a path."""
    if "lacks" not in report or report.get("is_relocated"):
        return report
    used = (unescaped(path) for part in report["observed"] for path in part["outside"])
    return next(({**report, "absolute": path} for path in used if declares(os.path.normpath(path))), report)


def some_of(paths: Collection[str]) -> str:
    """For a message."""
    names = [os.path.normpath(path) for path in sorted(paths)[:20]]
    with contextlib.suppress(OSError):
        names = [name.removeprefix(os.getcwd() + os.sep) for name in names]
    return ", ".join(map(repr, names)) + (f" and {len(paths) - 20} more" if len(paths) > 20 else "")


def report_of_denial(job: Fields) -> Fields:
    """A confined worker drops the answer of a call that was denied a file, and names that file."""
    result = job.get("RESULT")
    path = result.get("DENIED") if isinstance(result, dict) else None
    if not isinstance(path, str):
        return {}
    observed = _observed_in({"observed": {"outside": {escaped(path): {"before": "denied", "read": True}}}})
    return {"observed": [observed], "is_denial": True}


def _paths_of_module(name: str) -> list[str]:
    parts = name.split(".")
    if not all(part.replace("-", "_").isidentifier() for part in parts):
        return []
    stems = [os.path.abspath(os.path.join(entry, *parts)) for entry in sys.path if isinstance(entry, str)]
    loaded = _sources.globals_of(name).get("__file__")
    return [loaded] if loaded else [stem + end for stem in stems for end in (*all_suffixes(), os.sep)]


def bound_for_home(job: Fields, need: str | None) -> Fields:
    """The same job, which only a worker with the caller's directory and this path will run. `None`: any own one."""
    request = base64.b64decode(job["PARAMS"]["resident"]["request"])
    directory, files, (*others, (_, is_own, _)) = pickle.loads(request)
    root = job["PARAMS"]["env"].get(_root.ROOT)
    mark = _disks.mark_of(os.path.dirname(root) if root else directory)
    request = pickle.dumps((directory, files, (*others, (mark, is_own, need))), 5)
    return {**with_resident(job, request=base64.b64encode(request).decode()), "LOCAL": True}


def with_resident(job: Fields, **members: object) -> Fields:
    return {**job, "PARAMS": {**job["PARAMS"], "resident": {**job["PARAMS"]["resident"], **members}}}


def after_loss(job: Fields) -> Fields:
    """The same job, which must not repeat an edit that an attempt of an earlier job may have made."""
    lost = {"age_ms": _LOST_AGE_MS, "may_repeat": job.get("ATTEMPTS", 1) > 1}
    return {**job, "PARAMS": {**job["PARAMS"], "lost_attempt": lost}}


def refusal(report: Fields, error: BaseException | None, root: str) -> BaseException:
    """The exception of a call that cannot go home. `except` still catches an `OSError` or `ImportError` of its own."""
    lacks: Lack = report["lacks"]
    how = _remedy(report, root)
    text = {
        "copy": f"the worker's copy of {lacks.path!r} differs from yours; update it, or {how}",
        "output": f"the call writes to {lacks.path!r}, which would stay on its worker; {how}",
    }.get(lacks.kind, f"the call could not find {lacks.missed or lacks.path!r}; {how}")
    if isinstance(error, (OSError, ImportError)):
        name = error.name if isinstance(error, RemoteError) else name_of(type(error))
        refused: BaseException = remote_error(str(name), text)
    else:
        refused = JobError(f"{error}: {text}" if isinstance(error, JobError) else text)
    refused.__cause__ = error.__cause__ if error else None
    return refused
