"""Collects the wheels of packages on the caller's machine, so that workers need neither pip nor a network.

pip chooses them. It sees each installed package as an *outline*, a wheel with only the metadata. Those that it chooses
are then packed from the installed files, and the rest comes from its index.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from .._code import _kit, _privacy
from .._console import inform, note
from .._errors import SetupError
from . import _install, _installed, _wheels
from ._platforms import HERE, Target

VERSION = f"{sys.version_info[0]}.{sys.version_info[1]}"

# What a worker has if it can run the pickles of this process, and its compiled packages.
PYTHON = "python" + VERSION.replace(".", "-")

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


def wheels_for(
    packages: Sequence[str], requirements: Path | None, targets: list[Target], may_leave_lab: bool = False
) -> tuple[list[Path], Target]:
    """The wheels of these packages and of all that they need. Raises `SetupError` with the output of pip.

    They are for the first target that can have the versions that are installed here, or else for the last one.
    If they `may_leave_lab`, editable packages lack their withheld files.
    """
    # What `make_importable` has added must not change the key, or the wheels would be collected again.
    installed = {name: it for name, it in _installed.packages(_wheels.cache()).items() if it.version}
    for target in targets:
        try:
            wheels = _wheels_on(target, packages, requirements, installed, may_leave_lab)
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
    target: Target,
    packages: Sequence[str],
    requirements: Path | None,
    installed: dict[str, _installed.Package],
    may_leave_lab: bool,
) -> list[Path]:
    if requirements and (requirements.is_dir() or requirements.suffix in (".toml", ".lock", ".yml", ".yaml")):
        raise SetupError(f"{requirements} is not a requirements file; pass it to software= instead")
    lines = [*packages, *(requirements.read_text("utf-8-sig", "replace").splitlines() if requirements else [])]

    def collect(place: Path) -> None:
        inform(f"collecting {', '.join([*packages, *([str(requirements)] if requirements else [])])} for the workers")
        _collect([*packages, *(["-r", str(requirements)] if requirements else [])], lines, target, installed, place)

    is_reusable = all(_UNCHANGING.match(line) for line in lines)
    marks = [_wheels.mark_of(package.info) for package in installed.values()]
    sources = [os.environ.get(f"PIP_{name}") for name in ("INDEX_URL", "EXTRA_INDEX_URL", "FIND_LINKS")]
    key = (lines, VERSION, EXTENSION_SUFFIXES, target, marks, sources, is_reusable or os.urandom(16))
    place = _wheels.cached(_wheels.cache(), _wheels.KEPT, key, collect)
    wheels = list(place.glob("*.whl"))
    for package in (installed[_name_of(outline)] for outline in place.glob("*.outline")):
        files = _with_sources(package, may_leave_lab) if package.project else package.files()
        wheels.append(_wheels.packed(package.usable_wheel_name(files), files))
    for wheel in wheels:
        if not target.runs(wheel.name):
            raise SetupError(
                f"your build {wheel.name} does not run on {target}, which the workers have, so nothing was submitted; "
                "list a wheel for them in packages"
            )
    return sorted(wheels, key=_name_of)


def _with_sources(package: _installed.Package, may_leave_lab: bool) -> dict[str, Path | bytes]:
    """The content of an editable package's wheel. Raises `SetupError` if its modules cannot be found."""
    installed = package.files()
    tops = package.text("top_level.txt").split() or [package.name.replace("-", "_")]
    if not any(map(_kit._places_of, tops)):
        hooks = (file for name, file in installed.items() if isinstance(file, Path) and name.endswith(".pth"))
        entries = (line for hook in hooks for line in hook.read_text(errors="replace").splitlines())
        paths = (path for entry in filter(os.path.isabs, entries) for path in Path(entry).glob("*"))
        tops = [path.stem for path in paths if path.stem.isidentifier()]
    places = [(top, place, dict(_kit._files_at(place))) for top in tops for place in _kit._places_of(top)]
    sources = {}
    for top, place, files in places:
        withheld = _privacy.reasons_for(place.parent, files, is_package=True) if may_leave_lab else {}
        _privacy.tell_of_omitted(withheld)
        for path in files.keys() - withheld.keys():
            sources[path.name if path == place else f"{top}/{path.relative_to(place).as_posix()}"] = files[path]
    if not any(files for _, _, files in places):
        raise SetupError(f"found no modules of the editable package {package.name}; list {package.project} in packages")
    outside = {name: file for name, file in installed.items() if name.startswith(f"{package.stem()}.data/")}
    return {**package.metadata(), **outside, **sources}


def installed_here(wheels: list[Path]) -> Path:
    """Installs the wheels into the cache, once, and returns that directory."""
    # `Kit` sends no module from a directory of this name, so these packages do not travel a second time.
    name = "site-packages"
    key = (_install.digest_of(wheels), sys.executable, VERSION, *_install.LAYOUT)

    def install(place: Path) -> None:
        _install.install(wheels, place / name, _wheels.pip_path())

    return _wheels.cached(_wheels.cache(), _wheels.KEPT, key, install) / name


def make_importable(wheels: list[Path], missing: str) -> bool:
    """Adds these packages to the end of `sys.path`. Returns False if there are none, or they are there already."""
    if not wheels or (site := str(installed_here(wheels))) in sys.path:
        return False
    note(f"a result needs {missing}, which is missing locally; this program now also uses the workers' packages")
    sys.path.append(site)
    return True


def _collect(
    wanted: list[str], lines: list[str], target: Target, installed: dict[str, _installed.Package], place: Path
) -> None:
    """Fills `place` with wheels and outlines. It gives up what is installed only where that conflicts with `wanted`."""
    there = ([], {}) if target == HERE else (target.tags(), target.markers())
    constraints = place.with_name("installed.txt")
    command = [sys.executable, "-c", _PIP, json.dumps([str(_wheels.pip_path()), *there])]
    command += ["wheel", f"--wheel-dir={place}"]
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
