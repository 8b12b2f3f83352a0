"""Collects the wheels of packages on the caller's machine, so that workers need neither pip nor a network.

pip chooses them. It sees each installed package as an *outline*, a wheel with only the metadata. Those that it chooses
are then packed from the installed files, and the rest comes from its index.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path

from . import _installed, _unpack
from ._console import inform, note
from ._errors import SetupError
from ._platforms import HERE, Target

VERSION = f"{sys.version_info[0]}.{sys.version_info[1]}"

# What a worker has if it can run the pickles of this process, and its compiled packages.
PYTHON = "python" + VERSION.replace(".", "-")

# How many collections and installations the cache keeps, and how many wheels of each installed package.
_KEPT = 32
_KEPT_BUILDS = 8

# A line that is empty, or is about a package of an index. Any other may name something that was edited.
_UNCHANGING = re.compile(r"\s*(#.*|--(hash|index-url|extra-index-url|no-index).*|-i .*|(?!.*\.(whl|zip|gz))\w[^/@]*)?$")

# `pip wheel` has no option for another platform, and that of `pip download` does not apply to markers.
_PIP = """
import json, runpy, sys
sys.path[0], platforms, values = json.loads(sys.argv.pop(1))
if platforms:
    try:
        from pip._vendor.packaging import markers, tags
        evaluate, _ = markers.Marker.evaluate, getattr(tags, "platform_tags", None) or tags._platform_tags
    except (ImportError, AttributeError):
        sys.exit("mutirao cannot collect packages for another platform with this pip; install another version of pip")
    tags.platform_tags = tags._platform_tags = lambda: iter(platforms)
    def evaluate_there(self, environment=None, *args, **kwargs):
        return evaluate(self, {**(environment or {}), **values}, *args, **kwargs)
    markers.Marker.evaluate = evaluate_there
runpy.run_module("pip", run_name="__main__", alter_sys=True)
"""


def wheels_for(packages: Sequence[str], requirements: Path | None, targets: list[Target]) -> tuple[list[Path], Target]:
    """The wheels of these packages and of all that they need. Raises `SetupError` with the output of pip.

    They are for the first target that can have the versions that are installed here, or else for the last one.
    """
    # What `make_importable` has added must not change the key, or the wheels would be collected again.
    installed = {name: package for name, package in _installed.packages(_cache()).items() if package.version}
    for target in targets:
        try:
            wheels = _wheels_on(target, packages, requirements, installed)
        except SetupError:
            if target == targets[-1]:
                raise
            continue
        versions = {_name_of(wheel): _version_of(wheel) for wheel in wheels}
        others = [name for name in versions if name in installed and installed[name].version != versions[name]]
        if not others:
            break
    for name in others:
        note(f"the workers get {name} {versions[name]}, while this program has {installed[name].version}")
    if target != targets[0]:
        note(f"the packages are for {target}; your versions do not exist for the workers with an older glibc")
    return wheels, target


def _wheels_on(
    target: Target, packages: Sequence[str], requirements: Path | None, installed: dict[str, _installed.Package]
) -> list[Path]:
    lines = [*packages, *(requirements.read_text("utf-8-sig", "replace").splitlines() if requirements else [])]

    def collect(place: Path) -> None:
        inform(f"collecting {', '.join([*packages, *([str(requirements)] if requirements else [])])} for the workers")
        _collect([*packages, *(["-r", str(requirements)] if requirements else [])], lines, target, installed, place)

    is_reusable = all(_UNCHANGING.match(line) for line in lines)
    marks = [_mark_of(package.info) for package in installed.values()]
    sources = [os.environ.get(f"PIP_{name}") for name in ("INDEX_URL", "EXTRA_INDEX_URL", "FIND_LINKS")]
    key = (lines, VERSION, EXTENSION_SUFFIXES, target, marks, sources, is_reusable or os.urandom(16))
    place = _cached(_cache(), _KEPT, key, collect)
    wheels = list(place.glob("*.whl"))
    for package in (installed[_name_of(outline)] for outline in place.glob("*.outline")):
        files = package.files()
        wheels.append(_packed(package.wheel_name(files), files))
    for wheel in wheels:
        if not target.runs(wheel.name):
            raise SetupError(
                f"your build {wheel.name} does not run on {target}, which the workers have, so nothing was submitted; "
                "list a wheel for them in packages"
            )
    return sorted(wheels, key=_name_of)


def installed_here(wheels: list[Path]) -> Path:
    """Installs the wheels into the cache, once, and returns that directory."""
    # `Kit` sends no module from a directory of this name, so these packages do not travel a second time.
    name = "site-packages"
    key = (_unpack.digest_of(wheels), sys.executable, VERSION, *_unpack.LAYOUT)
    return _cached(_cache(), _KEPT, key, lambda place: _unpack.install(wheels, place / name, _pip())) / name


def installer() -> Path:
    """An archive from which workers can import pip."""
    place = _pip()
    paths = (path for path in (place / "pip").rglob("*") if path.suffix != ".pyc" and path.is_file())
    return _packed("pip.zip", {path.relative_to(place).as_posix(): path for path in paths})


def make_importable(wheels: list[Path], missing: str) -> bool:
    """Adds these packages to the end of `sys.path`. Returns False if there are none, or they are there already."""
    if not wheels or (site := str(installed_here(wheels))) in sys.path:
        return False
    note(f"a result needs {missing}, which is missing locally; this program now also uses the workers' packages")
    sys.path.append(site)
    return True


def _packed(name: str, files: Mapping[str, Path | bytes]) -> Path:
    key = name, [(inside, _mark_of(file) if isinstance(file, Path) else file) for inside, file in sorted(files.items())]
    builds = _cache() / ".packed" / name.partition("-")[0]
    return _cached(builds, _KEPT_BUILDS, key, lambda place: _installed.write_wheel(place / name, files)) / name


def _mark_of(path: Path) -> object:
    status = path.stat()
    return str(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _cached(directory: Path, kept: int, key: object, fill: Callable[[Path], None]) -> Path:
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


def _cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or Path.home() / ".cache"
    cache = Path(base, "mutirao", "wheels").absolute()
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache


def _collect(
    wanted: list[str], lines: list[str], target: Target, installed: dict[str, _installed.Package], place: Path
) -> None:
    """Fills `place` with wheels and outlines. It gives up what is installed only where that conflicts with `wanted`."""
    there = ([], {}) if target == HERE else (target.tags(), target.markers())
    constraints = place.with_name("installed.txt")
    command = [sys.executable, "-c", _PIP, json.dumps([str(_pip()), *there]), "wheel", f"--wheel-dir={place}"]
    command += ["--disable-pip-version-check", "--no-input", "--prefer-binary", "-c", str(constraints), *wanted]
    command.append(f"--find-links={place.parent}")
    # Hashes name the exact files.
    pinned = {} if any("--hash" in line for line in lines) else installed
    pins = {name: f"{name}=={package.version.partition('+')[0]}\n" for name, package in pinned.items()}
    own = {name for name, package in pinned.items() if package.is_own()}
    outlines = {}
    for name, package in pinned.items():
        if name not in own and not target.runs(package.wheel_name()):
            command.append(f"--only-binary={name}")
        elif package.can_travel():
            outlines[name] = package.write_outline(place.parent, own)
            pins[name] = f"{name}=={_version_of(outlines[name])}\n"

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        shutil.rmtree(place)
        place.mkdir()
        constraints.write_text("".join(pins.values()))
        variables = {**os.environ, "PIP_QUIET": "0"}
        return subprocess.run([*command, *options], input="", capture_output=True, errors="replace", env=variables)

    # If everything is installed, no network is needed.
    is_installed = run("--no-index").returncode == 0
    while not is_installed and (ran := run()).returncode != 0:
        output = ran.stdout + ran.stderr
        # pip has only text for this. If that changes, all pins but those of own builds are given up at once.
        blamed = _names_in(output, r"(?:\(constraint\)|No matching distribution found for) ([\w.-]+)") or set(pins)
        asked_otherwise = _names_in(output, r"The user requested ([\w.-]+)(?:\[.*?\])?[ <=>!~]")
        asked_otherwise |= _names_in(output, r"depends on ([\w.-]+) \S+ \(from ")
        given_up = blamed.intersection(pins) - (own - asked_otherwise)
        if not given_up:
            raise SetupError(f"pip cannot collect the packages, so nothing was submitted:\n{output}".strip())
        for name in given_up:
            del pins[name]
            if name in outlines:
                outlines[name].unlink()
    for outline in list(place.glob("*-0outline-*")):
        outline.rename(outline.with_suffix(".outline"))


def _names_in(text: str, pattern: str) -> set[str]:
    return set(map(_installed.plain, re.findall(pattern, text)))


def _name_of(wheel: Path) -> str:
    return _installed.plain(wheel.name.partition("-")[0])


def _version_of(wheel: Path) -> str:
    return wheel.name.split("-")[1]


def _pip() -> Path:
    """Where pip is imported from. An environment of uv has none, but its Python has a copy for making environments."""
    spec = PathFinder.find_spec("pip")
    if spec and spec.origin:
        return Path(spec.origin).parent.parent
    places = [Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled"), Path("/usr/share/python-wheels")]
    for wheel in (wheel for place in places for wheel in place.glob("pip-*.whl")):
        return _cached(_cache(), _KEPT, _mark_of(wheel), functools.partial(shutil.unpack_archive, wheel, format="zip"))
    raise SetupError("`packages` and `requirements` need pip, which is not installed; nothing was submitted")
