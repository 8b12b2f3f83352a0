"""Finds out from the report of the worker's observer what a step has lacked. See `docs/protocol/observation.md`.

A step's directories have a *placeholder*, an empty file or directory, for each entry that is not sent. Listing them
therefore gives the right names, and one attempt shows all the files that the step opens.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, NamedTuple

from mutirao._cluster._bridge import Fields
from mutirao._worker._observer import unescaped

from ._repairs import Need
from ._step import KIT, Step, is_inside, is_within, stamp_of, unsent_entries


class Use(NamedTuple):
    """What a step has done with one path."""

    before: Any = "missing"
    after: Any = "missing"
    read: bool = False
    tested: bool = False
    appended: bool = False
    written: bool = False
    destination: bool = False
    is_listed: bool = False

    @property
    def is_output(self) -> bool:
        return self.written or self.appended

    @property
    def needs_old(self) -> bool:
        """Whether the outcome depends on what was at the path."""
        return self.read or self.tested or self.appended or self.is_listed


def _uses_in(entries: Fields) -> dict[str, Use]:
    def use(fields: Fields) -> Use:
        known = {name: fields[name] for name in Use._fields if name in fields}
        return Use(**known, is_listed="names" in fields or "modules" in fields)

    return {os.path.normpath(unescaped(path)): use(fields) for path, fields in entries.items()}


def _target_of(version: Any) -> str | None:
    return unescaped(version["link"]) if isinstance(version, dict) and "link" in version else None


def _is_users_file(version: Any, path: str) -> bool:
    """Whether the worker has seen the very file that this machine has."""
    stamp = stamp_of(path)
    return stamp is not None and version == {"stamp": list(stamp[1:])}


class Uses:
    """Those of one attempt."""

    def __init__(self, step: Step, report: Fields | None) -> None:
        self._step = step
        self.is_complete = report is not None and not report.get("incomplete")
        inside = _uses_in((report or {}).get("inside", {}))
        self._inside = {path: use for path, use in inside.items() if is_inside(path)}
        self._outside = _uses_in((report or {}).get("outside", {}))
        self.listed = {path for path, use in self._inside.items() if use.is_listed}
        # The files that it has overwritten without reading them.
        self.replaced = {path for path, use in self._inside.items() if use.written and not (use.read or use.appended)}
        self.links = {path: target for path, use in self._inside.items() if (target := _target_of(use.after))}
        self.special = {path for path, use in self._inside.items() if use.after == "special"}

    def changed_since(self, path: str, time_ns: int) -> bool:
        """Whether the attempt has found this outside file with a later change."""
        before = self._outside[path].before
        return isinstance(before, dict) and before.get("stamp", [0])[-1] >= time_ns

    def needs_inside(self) -> Iterator[Need]:
        step = self._step
        sent = step.inputs | step.outputs | step.logs | {KIT, str(step.directory.parent)}
        sources = f"{step.directory}/sources/"
        for path, use in self._inside.items():
            if step.source_cache and path.startswith(sources) and use.before == "missing":
                original = os.path.join(step.source_cache, path.removeprefix(sources))
                yield from [Need("file", original)] if os.path.isfile(original) else []
            elif step.is_checked and not is_within(path, sent) and "__pycache__" not in path:
                yield from self._needs_at(path, use)

    def _needs_at(self, path: str, use: Use) -> Iterator[Need]:
        step = self._step
        is_missing = use.before == "missing"
        if os.path.isdir(path):
            if use.is_listed and path not in step.complete and not is_within(path, {".snakemake"}):
                yield from [Need("tree", path)] if unsent_entries(path, step.inputs | step.directories) != [] else []
            elif is_missing and (use.needs_old or use.destination) and not use.written:
                yield Need("directory", path)
        elif os.path.exists(path):
            if use.needs_old and (is_missing or path in step.placeholders):
                yield Need("file", path)
        elif path in step.placeholders and use.needs_old:
            # It is a dangling link, or was deleted meanwhile.
            yield Need("file" if os.path.lexists(path) else "directory", path)

    def foreign_paths(self) -> Iterator[tuple[str, Use]]:
        """The files at paths that its text mentions, which it has read or left, and which are not this machine's."""
        step = self._step
        for path, use in self._outside.items():
            version = use.after if use.is_output else use.before
            is_file = isinstance(version, dict) and "stamp" in version
            is_scratch = use.is_output and step.tmpdir is not None and is_within(path, {step.tmpdir})
            if is_file and not is_scratch and self._is_watched(path) and not _is_users_file(version, path):
                yield path, use

    def _is_watched(self, path: str) -> bool:
        step = self._step
        own = {os.path.realpath(it) for it in (*step.in_place, *step.shared_directories)}
        starts = [os.path.realpath(it) + "/" * it.endswith("/") for it in step.watched]
        # Programs look for their settings, which a path above the home directory does not mean.
        settings = os.path.expanduser("~/.")
        starts = [it for it in starts if it.startswith(settings) or not path.startswith(settings)]
        return f"{path}/".startswith(tuple(it.replace("//", "/") for it in starts)) and not is_within(path, own)
