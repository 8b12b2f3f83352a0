"""Knows which libraries are *native*: they may use files in compiled code, which `_tracing` does not see."""

from __future__ import annotations

import functools
import sys
from collections.abc import Container
from importlib.machinery import PathFinder

# An installed library that is not in this table is native for the calls whose code refers to it.
_LIBRARIES = {
    # These leave files to Python.
    "plain": ("numpy", "scipy", "pandas", "sklearn", "numba", "matplotlib", "tqdm", "yaml", "mpmath", "__main__"),
    # Only these standard modules are native.
    "standard": ("ctypes", "sqlite3", "_sqlite3", "dbm", "shelve"),
    # These count once they are loaded, because pandas or a pickle may use them on behalf of a call.
    "backend": ("h5py", "tables", "netCDF4", "pyarrow._fs", "pyarrow._csv", "duckdb", "polars", "cv2", "rasterio"),
    # So do these, but an audit event names the file that they open.
    "audited": ("_sqlite3",),
}


def backends_among(modules: Container[str], with_audited: bool) -> list[str]:
    names = _LIBRARIES["backend"] + (_LIBRARIES["audited"] if with_audited else ())
    return [name for name in names if name in modules]


@functools.cache
def is_native(name: str) -> bool:
    """For a top-level module that a call refers to. Own modules count through their imports."""
    if name in _LIBRARIES["standard"]:
        return True
    if name in (*_LIBRARIES["plain"], "None", *sys.builtin_module_names, *getattr(sys, "stdlib_module_names", ())):
        return False
    spec = PathFinder.find_spec(name)
    return not spec or "-packages" in str(spec.origin or spec.submodule_search_locations)
