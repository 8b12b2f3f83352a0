"""Decides whether a step may carry values from a withheld file that the Snakefile has read, such as `secrets.yaml`.

The Snakefile may have computed anything from such a file. So a step then leaves the lab only if each of its values is
found in an ordinary Snakefile, in an ordinary file that it has read, on the command line, or in the step's own paths.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from mutirao._code._sources import is_installed
from snakemake.shell import shell

from . import _reads
from ._privacy import Privacy
from ._step import SYSTEM_DIRECTORIES, is_inside, is_within

# So much of each file is searched for values.
_MAX_BYTES = 16 << 20


class Values:
    def __init__(self, workflow: Any, privacy: Privacy) -> None:
        self._workflow = workflow
        self._privacy = privacy

    def why_kept_in_lab(self, job: Any) -> str | None:
        """The text completes "because ...". Raises `ClusterError` if the program fails."""
        reasons = self._privacy.reasons(self._read_files())
        # Input functions read the results of checkpoints, which Git usually ignores.
        results = {path for path, found in reasons.items() if list(found) == ["GIT_IGNORED"]}
        results = set(filter(self._privacy.is_result, results))
        withheld = sorted(path for path, found in reasons.items() if found and path not in results)
        if not withheld:
            return None
        public = _text_of(frozenset(reasons).difference(withheld)) + "\0".join(sys.argv)
        paths = "\0".join(map(str, (*job.input, *job.output, *job.log, *job.wildcards)))
        is_computed = job.is_run or not all(text in public or text in paths for text in _texts_in(_values_of(job)))
        is_computed |= _relative(str(job.rule.snakefile)) in withheld
        words = set(_words_in(paths))
        for path in withheld:
            if is_computed or any(word not in public for word in words & _words_of_file(path)):
                return f"it may get values from {path}, and that {next(iter(reasons[path].values()))}"
        return None

    def _read_files(self) -> Iterator[str]:
        others = (*SYSTEM_DIRECTORIES, "/proc/", "/sys/", f"{self._workflow.sourcecache.cache_path}/")
        named = map(str, (*self._workflow.linemaps, *self._workflow.configfiles))
        for path in {*_reads.paths.copy(), *map(os.path.abspath, named)}:
            if path.endswith(".pyc"):
                with contextlib.suppress(ValueError):
                    path = importlib.util.source_from_cache(path)
            relative = _relative(path)
            is_users = is_inside(relative) or not path.startswith(others)
            if is_users and not is_installed(path) and not is_within(relative, {".snakemake"}) and os.path.isfile(path):
                yield relative


def _relative(path: str) -> str:
    """It stays absolute outside the working directory."""
    return os.path.abspath(path).removeprefix(os.path.join(os.getcwd(), ""))


def _values_of(job: Any) -> list[object]:
    """Whatever the step's command or script is made of, besides paths. A script gets the whole configuration."""
    rule = job.rule
    resources = [value for name, value in job.resources.items() if isinstance(value, str) and name != "tmpdir"]
    around = f"{shell._process_prefix or ''};{shell._process_suffix}".replace("set -euo pipefail", "").split(";")
    values: list[object] = [list(job.params), resources, list(map(str.strip, around))]
    names = rule.run_func.__globals__
    if not job.is_shell:
        return [*values, rule.workflow.config, names.get("config")]
    if rule.shellcmd not in rule.run_func.__code__.co_consts:
        values.append(rule.shellcmd)
    # A command can refer to any global, as in `{config[key]}`.
    for name, key in re.findall(r"(?<!\{)\{(?:\{\{)*(\w+)(?:\[(\w+)\])?", rule.shellcmd):
        if name in names and name not in rule.run_func.__code__.co_varnames:
            value = names[name]
            values.append(value.get(key, value) if isinstance(value, Mapping) else value)
    return values


def _texts_in(value: object) -> Iterator[str]:
    """An object of another kind gives a text that is found nowhere."""
    if isinstance(value, Mapping):
        yield from _texts_in([*value, *value.values()])
    elif isinstance(value, (list, tuple, set, frozenset)):
        for item in value:
            yield from _texts_in(item)
    elif value is not None and not isinstance(value, bool):
        yield str(value) if isinstance(value, (str, int, float, os.PathLike)) else os.urandom(16).hex()


def _words_in(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text)


@functools.cache
def _words_of_file(path: str) -> frozenset[str]:
    return frozenset(_words_in(_text_of(frozenset([path]))))


@functools.lru_cache(8)
def _text_of(paths: frozenset[str]) -> str:
    texts = []
    for path in paths:
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            texts.append(file.read(_MAX_BYTES))
    return "\0".join(texts)
