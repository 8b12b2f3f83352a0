"""Finds the installed Python packages that a step imports, so that workers need only the interpreter."""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.util
import re
import sys
from pathlib import Path

from mutirao._software._installed import packages, plain

from ._software import without_python
from ._step import RunsHere

# Scripts and run blocks use only these of Snakemake's many dependencies.
_OF_SNAKEMAKE = re.compile(r"snakemake.interface|humanfriendly|immutables|packaging")

_FOR_DEVELOPERS = re.compile(r"""extra *== *["'](all|complete|.*(test|dev|doc|lint|typ|build|bench|example|maint))""")

_providers = functools.cache(importlib.metadata.packages_distributions)
_packages = functools.cache(packages)


@functools.cache
def library_for(modules: frozenset[str]) -> frozenset[Path]:
    """The entries of `site-packages` for these modules and their dependencies. Raises `RunsHere`."""
    imported: set[str] = set()
    for module in modules - sys.stdlib_module_names:
        spec = importlib.util.find_spec(module)
        if spec and module in _providers():
            imported.update(map(plain, _providers()[module]))
        elif spec and spec.origin:
            # The modules of an editable package are not among its installed files.
            editable = any(it.project in Path(spec.origin).resolve().parents for it in _packages().values())
            reason = f"it imports {spec.origin}, which is neither installed nor beside its script"
            raise without_python(reason) if editable else RunsHere(reason)
    names = list(imported)
    for name in names:
        for need in importlib.metadata.requires(name) or []:
            other = plain(re.split(r"[^\w.-]", need)[0])
            # An optional dependency that is installed may change a result.
            is_used = "extra" not in need.partition(";")[2] or name in imported and not _FOR_DEVELOPERS.search(need)
            if name == "snakemake" and not _OF_SNAKEMAKE.match(other):
                continue
            if is_used and other in _packages() and other not in names:
                names.append(other)
    return frozenset(path for name in names for path in _entries_of(name))


@functools.cache
def _entries_of(name: str) -> list[Path]:
    package = _packages()[name]
    files = importlib.metadata.files(name) or []
    # These few need no libraries of their environment.
    is_portable = name in ("immutables", "wrapt") or not any(file.suffix == ".so" for file in files)
    if package.project or not files or not (is_portable or package.can_travel()):
        raise without_python(f"it imports {name}, whose installation cannot be copied")
    tops = {file.parts[0] for file in files} - {"..", "/", "__pycache__"}
    return [path for top in tops if (path := package.info.parent / top).exists()]
