"""Keeps the wheels that `packages=` makes from installed packages, and finds the pip that installs them on workers."""

from __future__ import annotations

import functools
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Mapping
from importlib.machinery import PathFinder
from pathlib import Path

from .._errors import SetupError
from .._files import _disks
from . import _installed

# How many collections and installations the cache keeps, and how many wheels of each installed package.
KEPT = 32
_KEPT_BUILDS = 16


def installer() -> Path:
    """An archive from which workers can import pip."""
    place = pip_path()
    paths = (path for path in (place / "pip").rglob("*") if path.suffix != ".pyc" and path.is_file())
    return packed("pip.zip", {path.relative_to(place).as_posix(): path for path in paths})


def packed(name: str, files: Mapping[str, Path | bytes]) -> Path:
    """The wheel with this file name and content. It is written once, whichever environments have these files."""
    builds = cache() / ".packed" / name.partition("-")[0]

    def key(describe: Callable[[Path], object]) -> object:
        entries = sorted(files.items())
        return name, [(inside, describe(file) if isinstance(file, Path) else file) for inside, file in entries]

    def fill(place: Path) -> None:
        contents = key(_installed.content_of)
        wheel = cached(builds, _KEPT_BUILDS, contents, lambda new: _installed.write_wheel(new / name, files)) / name
        try:
            os.link(wheel, place / name)
        except OSError:
            shutil.copy(wheel, place)

    # Reading the files is avoided while their metadata stays the same.
    return cached(builds, _KEPT_BUILDS, key(mark_of), fill) / name


def mark_of(path: Path) -> object:
    status = _disks.current_stat(path)
    return str(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns


def cached(directory: Path, kept: int, key: object, fill: Callable[[Path], None]) -> Path:
    """The subdirectory for this key. Only the `kept` ones that were used last stay."""
    place = directory / hashlib.sha256(repr(key).encode()).hexdigest()[:32]
    if not place.exists():
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory, prefix=".") as work:
            new = Path(work, "new")
            new.mkdir()
            fill(new)
            try:
                new.rename(place)
            except OSError:
                # Another program may have been quicker.
                if not place.exists():
                    raise
    place.touch()
    for old in sorted(directory.glob("[!.]*"), key=os.path.getmtime)[:-kept]:
        shutil.rmtree(old, ignore_errors=True)
    return place


def cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or Path.home() / ".cache"
    directory = Path(base, "mutirao", "wheels").absolute()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def pip_path() -> Path:
    """Where pip is imported from. An environment of uv has none, but its Python has a copy for making environments."""
    spec = PathFinder.find_spec("pip")
    if spec and spec.origin:
        return Path(spec.origin).parent.parent
    places = [Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled"), Path("/usr/share/python-wheels")]
    for wheel in (wheel for place in places for wheel in place.glob("pip-*.whl")):
        return cached(cache(), KEPT, mark_of(wheel), functools.partial(shutil.unpack_archive, wheel, format="zip"))
    if shutil.which("uv"):
        return cached(cache(), KEPT, ("pip", sys.version_info[:2]), _download_pip)
    raise SetupError("workers need a copy of pip, which this Python does not have; nothing was submitted")


def _download_pip(place: Path) -> None:
    command = ["uv", "pip", "install", "--python", sys.executable, "--target", str(place), "pip"]
    if (ran := subprocess.run(command, input="", capture_output=True, errors="replace")).returncode != 0:
        raise SetupError(f"workers need a copy of pip, which uv cannot download:\n{ran.stderr}".strip())
