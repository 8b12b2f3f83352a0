"""Compiles the packages that jobs have begun to import, so that a first import can use a second core.

`install.sh` runs this with the environment's Python, in the directory of the installation and at the lowest priority. A
job shows which package it imports by saving bytecode in its top directory. The other packages are not compiled.
"""

from __future__ import annotations

import compileall
import os
import sysconfig
import time
from collections.abc import Iterator

# It ends when no job has begun another package for so many seconds.
PATIENCE = 10
POLL_INTERVAL = 0.05


def is_imported(package: str, since: int) -> bool:
    cache = f"{package}/__pycache__"
    return os.stat(cache).st_mtime_ns > since and any(name.endswith(".pyc") for name in os.listdir(cache))


def modules_of(package: str) -> Iterator[str]:
    for directory, below, names in os.walk(package):
        below[:] = (name for name in below if name not in ("test", "tests"))
        yield from (f"{directory}/{name}" for name in names if name.endswith(".py"))


def main() -> None:
    packages = (entry.path for entry in os.scandir(sysconfig.get_path("platlib")))
    unused = {package for package in packages if os.path.islink(f"{package}/__pycache__")}
    installed_at = os.stat("activation").st_mtime_ns
    # The job is in the package that it has begun last.
    begun: list[Iterator[str]] = []
    until = time.monotonic() + PATIENCE
    next_look = 0.0
    while begun or unused and time.monotonic() < until:
        if time.monotonic() >= next_look:
            new = {package for package in unused if is_imported(package, installed_at)}
            unused -= new
            begun += map(modules_of, new)
            next_look = time.monotonic() + POLL_INTERVAL
        if not begun:
            time.sleep(POLL_INTERVAL)
        elif module := next(begun[-1], None):
            compileall.compile_file(module, quiet=2)
        else:
            begun.pop()
            until = time.monotonic() + PATIENCE


main()
