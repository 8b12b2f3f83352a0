"""Collects the wheels of packages on the caller's machine, so that workers need neither pip nor a network."""

from __future__ import annotations

import hashlib
import importlib.metadata
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from pathlib import Path

from . import _unpack
from ._errors import SetupError
from ._program import note

VERSION = f"{sys.version_info[0]}.{sys.version_info[1]}"

# What a worker has if it can run the pickles of this process, and its compiled packages.
PYTHON = "python" + VERSION.replace(".", "-")
_MACHINE = {"amd64": "x86_64", "arm64": "aarch64"}.get(platform.machine().lower(), platform.machine().lower())
PLATFORM = {"darwin": "macos", "win32": "windows"}.get(sys.platform, sys.platform) + f"-{_MACHINE}"

# pip's names for the platforms of workers. Those of Linux are for glibc 2.28 or later.
_TAGS = {
    "linux-x86_64": [f"manylinux_2_{minor}_x86_64" for minor in range(28, 16, -1)] + ["manylinux2014_x86_64"],
    "linux-aarch64": [f"manylinux_2_{minor}_aarch64" for minor in range(28, 16, -1)] + ["manylinux2014_aarch64"],
    "macos-x86_64": ["macosx_13_0_x86_64"],
    "macos-aarch64": ["macosx_14_0_arm64"],
    "windows-x86_64": ["win_amd64"],
}

# How many collections of wheels the cache keeps.
_KEPT = 16

# A line that is empty, or is about a package of an index. Any other may name something that was edited.
_UNCHANGING = re.compile(r"\s*(#.*|--(hash|index-url|extra-index-url|no-index).*|-i .*|(?!.*\.(whl|zip|gz))\w[^/@]*)?$")


def platform_for(workers: list[list[str]]) -> str:
    """This platform, unless the workers with this Python, each given by what it has, are all of others."""
    fitting = [name for names in workers if PYTHON in names for name in names if name in _TAGS]
    return PLATFORM if not fitting or PLATFORM in fitting else max(sorted(fitting), key=fitting.count)


def wheels_for(packages: Sequence[str], requirements: Path | None, target: str) -> list[Path]:
    """The wheels of these packages and of all that they need. Raises `SetupError` with the output of pip."""
    lines = [*packages, *(requirements.read_text("utf-8-sig", "replace").splitlines() if requirements else [])]
    cache = _cache()
    # What `make_importable` has added must not change the key, or the wheels would be collected again.
    own = [entry for entry in map(Path, sys.path) if cache not in entry.parents]
    installed = sorted(path.name for entry in own for path in entry.glob("*.*-info"))
    is_reusable = all(_UNCHANGING.match(line) for line in lines)
    key = repr((lines, VERSION, target, installed, is_reusable or os.urandom(16)))
    place = cache / hashlib.sha256(key.encode()).hexdigest()[:32]
    if not place.exists():
        note(f"collecting {', '.join([*packages, *([str(requirements)] if requirements else [])])} for the workers")
        with tempfile.TemporaryDirectory(dir=cache, prefix=".") as work:
            _collect([*packages, *(["-r", str(requirements)] if requirements else [])], target, Path(work))
            _move_unless_there(Path(work, "wheels"), place)
    place.touch()
    kept = sorted(cache.glob("[!.]*"), key=lambda path: path.stat().st_mtime)
    for old in kept[:-_KEPT]:
        shutil.rmtree(old, ignore_errors=True)
    return sorted(place.glob("*.whl"))


def installed_here(wheels: list[Path]) -> Path:
    """Unpacks the wheels into the cache, once, and returns that directory."""
    # `Kit` sends no module from a directory of this name, so these packages do not travel a second time.
    site = wheels[0].with_name("site-packages")
    if not site.exists():
        with tempfile.TemporaryDirectory(dir=_cache(), prefix=".") as work:
            _unpack.install(wheels, Path(work, "site"))
            _move_unless_there(Path(work, "site"), site)
    return site


def make_importable(wheels: list[Path], missing: str) -> bool:
    """Adds these packages to the end of `sys.path`. Returns False if there are none, or they are there already."""
    if not wheels or (site := str(installed_here(wheels))) in sys.path:
        return False
    note(f"a result needs {missing}, which this program lacks; it now also uses the packages of the workers")
    sys.path.append(site)
    return True


def _move_unless_there(source: Path, target: Path) -> None:
    try:
        source.rename(target)
    except OSError:
        # Another program may have been quicker.
        if not target.exists():
            raise


def _cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or Path.home() / ".cache"
    cache = Path(base, "mutirao", "wheels")
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache


def _collect(wanted: list[str], target: str, work: Path) -> None:
    """Prefers the versions that are installed here, because objects of one version may not load in another."""
    wheels = work / "wheels"
    if target == PLATFORM:
        command = [*_pip(), "wheel", f"--wheel-dir={wheels}"]
    else:
        tags = [f"--platform={tag}" for tag in _TAGS[target]]
        command = [*_pip(), "download", f"--dest={wheels}", "--only-binary=:all:", *tags]
    command += ["--quiet", "--disable-pip-version-check", "--no-input", *wanted]
    # The first one on the path is the one that is imported.
    versions = {_plain(it.name): it.version for it in reversed(list(importlib.metadata.distributions())) if it.name}
    pins = work / "installed.txt"
    pins.write_text("".join(f"{name}=={version.partition('+')[0]}\n" for name, version in versions.items()))
    for constraints in (["-c", str(pins)], []):
        shutil.rmtree(wheels, ignore_errors=True)
        wheels.mkdir()
        ran = subprocess.run([*command, *constraints], stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
        if ran.returncode == 0:
            break
    else:
        raise SetupError(
            f"pip cannot collect the packages, so nothing was submitted:\n{ran.stdout}{ran.stderr}".strip()
        )
    for name, version, _ in (wheel.name.split("-", 2) for wheel in wheels.iterdir()):
        if versions.get(_plain(name), version) != version:
            note(f"the workers get {name} {version}, while this program has {versions[_plain(name)]}")


def _plain(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _pip() -> list[str]:
    """An environment of uv has no pip, but its Python has a copy for making environments."""
    if importlib.util.find_spec("pip"):
        return [sys.executable, "-m", "pip"]
    places = [Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled"), Path("/usr/share/python-wheels")]
    for wheel in (wheel for place in places for wheel in place.glob("pip-*.whl")):
        return [sys.executable, str(wheel / "pip")]
    raise SetupError("`packages` and `requirements` need pip, which this Python lacks; nothing was submitted")
