"""Judges what `_workdir` reports. A call that has missed something of this program runs again at *home*, which is on an
own worker that shares the program's directory.

A report may come from a neighbour, so its paths are only tested, and its modules are never imported.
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

from .._cluster._bridge import Fields
from .._code import _sources
from .._console import note
from .._errors import JobError, RemoteError, name_of, remote_error
from .._worker._workdir import Look, count_entries, is_within, names_a_server
from . import _disks, _kinds, _root
from ._copies import fingerprint_of

# The most files that one executor names as missed.
_MAX_WARNINGS = 20

HOW_TO_APPEND = (
    "calls can append to one file only on a disk that their workers share, so use its absolute path there, a database "
    "server, or a file for each call"
)


class Home:
    """What the calls of one executor have missed and left."""

    def __init__(self) -> None:
        # Another key gives the calls new processes.
        self.process_key = secrets.token_hex(8)
        # The kinds of calls that have found at home what they had missed.
        self.kinds: set[Hashable] = set()
        # With `project=`, the root of the project.
        self.root = ""
        self._harmless: set[str] = set()
        self._last_harmless = b""
        self._left: dict[str, None] = {}
        self._has_told = False
        self._warned: set[str] = set()
        self._has_told_of_lack = False
        self._has_told_of_denial = False

    def read(self, report: bytes, declares: Callable[[str], bool] | None = None) -> Fields:
        """Returns `lacks`, a `Look` that would have succeeded here, with `is_inherited` if an earlier call made it.

        With `is_left`, it is a file that the call has left on its worker. `optional` has all such looks if the call may
        do without them. It also returns the files `appended`, or only `is_away` if the worker has refused the call.
        `absolute` is the path of one of the call's own files that has not led to its copy; `declares` recognises those.
        `is_relocated` says that such paths have worked.
        """
        if report == self._last_harmless:
            return {}
        fields: Fields = json.loads(report)
        if "is_away" in fields:
            return {"is_away": True}
        known: Fields = {"appended": list(map(str, fields.get("appended", ())))}
        known.update({name: fields[name] for name in ("absolute", "is_relocated") if name in fields})
        if declares and "is_relocated" not in fields:
            used = (Look(*look) for name in ("looks", "written", "earlier") for look in fields.get(name, ()))
            for look in used:
                if not look.is_input and declares(os.path.normpath(look.path)) and (found := find(look)):
                    optional = [found] if _may_be_missing(found) else []
                    return {**known, "absolute": found.path, "lacks": found, "optional": optional}
        looks = [(Look(*look), False) for look in fields.get("looks", ())]
        earlier = (Look(*look) for look in fields["earlier"])
        looks += [(look, True) for look in earlier if look.fingerprint or look.path not in self._harmless]
        missed: list[Fields] = []
        for look, is_inherited in looks:
            if found := find(look):
                missed.append({"lacks": found, "is_inherited": is_inherited})
                if not _may_be_missing(found):
                    return {**known, **missed[-1]}
            elif look.fingerprint and not names_a_server(look.path) and not fingerprint_of(look.path, look.pattern):
                self._warn("copy", f"calls have used {some_of([look.path])}, whose content only their worker has")
            elif not look.fingerprint and len(self._harmless) < 100_000:
                self._harmless.add(look.path)
        # Stored answers of releases up to 0.7.0 have only paths.
        for look in (Look(*look) for look in fields.get("left", ()) if isinstance(look, list)):
            if left := _stranded(look):
                return {**known, "lacks": left, "is_left": True}
        optional = [entry["lacks"] for entry in missed]
        # Another worker may do better.
        lacks = next((entry for entry in missed if not entry["lacks"].is_input and _is_data(entry["lacks"].path)), {})
        # The caller may yet edit a file of which the worker has a copy.
        if "looks" not in fields and not missed and not any(look.fingerprint for look, _ in looks):
            self._last_harmless = report
        return {**known, **lacks, "optional": optional}

    def tell_of_optional(self, looks: list[Look]) -> None:
        """Call it when the result of a call is kept that has missed these files."""
        for look in looks:
            if _is_data(look.path):
                self._warn(look.path, f"a call looked for {some_of([look.path])}, and ran without it")

    def _warn(self, subject: str, text: str) -> None:
        if subject not in self._warned and len(self._warned) < _MAX_WARNINGS:
            self._warned.add(subject)
            note(text if len(self._warned) < _MAX_WARNINGS else f"{text}. Further files are not named")

    def retire_process_of(self, job: Fields) -> None:
        """Keeps new calls from it, because it may have cached what it has made without a file."""
        if job["PARAMS"]["resident"]["key"] == self.process_key:
            self.process_key = secrets.token_hex(8)

    def tell_of_lack(self, report: Fields) -> None:
        """Explains once why the other workers are idle, after a call has found at home what it had missed."""
        if not self._has_told_of_lack:
            self._has_told_of_lack = True
            lacks = report["lacks"]
            how = "would keep" if "is_left" in report else "have another version of" if lacks.fingerprint else "lack"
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


def _stranded(look: Look) -> Look | None:
    """The look with its path on this machine, if the file that a call has written there is a result that we lack."""
    path = os.path.normpath(os.path.expanduser(look.path))
    if names_a_server(path):
        return look
    entry = _kinds.temporary_entry(path)
    if (entry and not os.path.isdir(entry)) or _is_shared(look, path):
        return None
    return None if _kinds.kind_of(path) in (*_kinds.OF_PROGRAMS, "Cache") else look._replace(path=path)


def _is_shared(look: Look, path: str) -> bool:
    above, mark = look.above or ("", ())
    if not mark or not is_within(path, above):
        return False
    with contextlib.suppress(OSError, ValueError):
        # The call may have made the directory on a network disk.
        _disks.current_stat(above)
    return _disks.are_same(tuple(mark), _disks.mark_of(above))


def _remedy(report: Fields, root: str) -> str:
    """`root`: that of the project, if calls have it."""
    look: Look = report["lacks"]
    path = look.path
    pass_project = "" if root else "pass project=True, and "
    is_inside = _root.name_in(root or _root.root_of(os.getcwd()), path) is not None
    is_appended = not look.is_input and path in map(os.path.normpath, report.get("appended", ()))
    if is_appended and not (is_inside and "is_left" in report):
        return HOW_TO_APPEND
    if "absolute" in report:
        return "calls have it, but no worker can show it at its absolute path, so use a relative one"
    if not is_inside and _is_of_mkdtemp(path):
        return (
            "workers do not have your temporary directories. For a cache, pass a name such as '~/.cache/fit', which "
            f"each worker has for itself. For files that you need, {pass_project}use a relative path in the project"
        )
    if "is_left" in report or (os.path.isdir(path) and not count_entries(path)):
        is_enough = is_inside and not root
        return "pass project=True" if is_enough else f"{pass_project}write to a relative path in the project"
    if not is_inside:
        return f"{pass_project}link to it from the project and use the link's relative path"
    if not root:
        other = "import it in your function" if look.is_module else "send it with input= or dataset="
        return f"pass project=True, or {other}"
    return (
        "it was not sent, because it is an environment, is listed in .mutiraoignore, or was written after the call was "
        "submitted"
    )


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


def _is_data(path: str) -> bool:
    """Version control and the script only describe the run, and a program fills its cache itself."""
    script = os.path.abspath(getattr(sys.modules["__main__"], "__file__", None) or "")
    return path != script and {".git", ".hg", ".svn"}.isdisjoint(path.split(os.sep)) and _kinds.kind_of(path) != "Cache"


def _may_be_missing(look: Look) -> bool:
    """Whether a call that has returned without this file keeps its result, if it cannot get the file."""
    kind = _kinds.kind_of(look.path)
    is_of_tool = kind == "Settings" and os.path.basename(look.path) != "matplotlibrc"
    return is_of_tool or kind in _kinds.OPTIONAL or (look.is_optional and not _is_data(look.path))


def some_of(paths: Collection[str]) -> str:
    """For a message."""
    names = [os.path.normpath(path) for path in sorted(paths)[:20]]
    with contextlib.suppress(OSError):
        names = [name.removeprefix(os.getcwd() + os.sep) for name in names]
    return ", ".join(map(repr, names)) + (f" and {len(paths) - 20} more" if len(paths) > 20 else "")


def after_error(report: Fields, error: BaseException | None) -> Fields:
    """An exception may show that a file in the result of `Home.read` was not optional after all."""
    if error and "is_left" in report:
        return {}
    if not error or not report.get("optional"):
        return report
    lacks = max(reversed(report["optional"]), key=lambda look: _is_data(look.path))
    if isinstance(error, OSError):
        return {**{name: report[name] for name in report.keys() & {"absolute"}}, "lacks": lacks}
    return report if lacks.is_input else {"lacks": lacks, **report}


def report_of_denial(job: Fields) -> Fields:
    """A confined worker drops the answer of a call that was denied a file, and names that file."""
    result = job.get("RESULT")
    path = result.get("DENIED") if isinstance(result, dict) else None
    found = find(Look(path)) if isinstance(path, str) else None
    return {"lacks": found, "is_denial": True} if found else {}


def find(look: Look) -> Look | None:
    """The look with its path on this machine, if it would have found more here."""
    paths = _paths_of_module(look.path) if look.is_module else [os.path.normpath(os.path.expanduser(look.path))]
    with contextlib.suppress(OSError, ValueError):
        for path in paths:
            if names_a_server(path) or not os.path.exists(path) or _sources.is_installed(path):
                continue
            if look.fingerprint:
                return look if fingerprint_of(path, look.pattern) not in ("", look.fingerprint) else None
            if look.entries is None and _has_no_settings(path):
                continue
            # On a shared disk, the file was made after the look.
            if _is_shared(look, path) or _kinds.kind_of(path) in _kinds.OF_PROGRAMS:
                continue
            if look.entries is None or count_entries(path) > look.entries:
                return look._replace(path=path)
    return None


def _has_no_settings(path: str) -> bool:
    """Libraries look for their hidden directory in order to create it. That matters only if ours has content."""
    home = os.path.expanduser("~")
    if not path.startswith(os.path.join(home, ".")) or not os.path.isdir(path):
        return False
    return os.path.relpath(path, home) in (".cache", ".config", ".local", ".local/share") or not os.listdir(path)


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


def refusal(report: Fields, error: BaseException | None, may_repeat: bool, root: str) -> BaseException:
    """The exception of a call that cannot go home. `except` still catches an `OSError` or `ImportError` of its own."""
    lacks: Look = report["lacks"]
    why = "no worker that shares your directory can run it" if may_repeat else "attempts=1 forbids a second run"
    if lacks.is_input:
        why = "with input=, dataset= or output_dir= it runs in a directory that has only its inputs"
    how = _remedy(report, root)
    text = f"the call could not find {lacks.path!r}, and {why}; {how}"
    if root and lacks.is_input:
        text = f"the call could not find {lacks.path!r}; {how}"
    if lacks.fingerprint:
        text = f"the worker's copy of {lacks.path!r} differs from yours, and {why}; update it, or {how}"
    if "is_left" in report:
        text = f"the call has written {lacks.path!r}, which would stay on its worker; {how}"
    if isinstance(error, (OSError, ImportError)):
        name = error.name if isinstance(error, RemoteError) else name_of(type(error))
        refused: BaseException = remote_error(str(name), text)
    else:
        refused = JobError(f"{error}: {text}" if isinstance(error, JobError) else text)
    refused.__cause__ = error.__cause__ if error else None
    return refused
