"""What a stored result may depend on besides files: the caller's installed packages."""

from __future__ import annotations

import re
from typing import Any

from .._code import _sources
from .._software import _wheels
from .._software._installed import packages, plain
from ._journal import hash_of


def installed() -> dict[str, list[Any]]:
    """For each package, a hash that tells builds apart, and the modules that it provides or has plugins for."""
    # `_packages.make_importable` adds to the path, in some runs earlier than in others.
    found = {}
    for name, package in packages(without=_wheels.cache()).items():
        record = package.text("RECORD")
        modules = re.findall(r"(?m)^\w+", record) + re.findall(r"(?m)^\[([^\W_]+)", package.text("entry_points.txt"))
        # A `.pth` file can provide any module.
        found[name] = [hash_of((package.info.name, record)), [] if ".pth," in record else sorted(set(modules))]
    return found


def changed_packages(before: dict[str, list[Any]], now: dict[str, list[Any]]) -> list[tuple[str, set[str] | None]]:
    """Compares two results of `installed`. A package counts for calls that import one of its modules, or for all."""
    changed: list[tuple[str, set[str] | None]] = []
    for name in sorted(name for name in {**before, **now} if before.get(name) != now.get(name)):
        provided = [version[name][1] for version in (before, now) if name in version]
        if not all(provided) or name in _sources.LIBRARIES:
            changed.append((name, None))
        else:
            provided += (now[user][1] for user in _linked_to(name) if user in now)
            changed.append((name, {module for modules in provided for module in modules}))
    return changed


def _linked_to(name: str) -> list[str]:
    """The packages that may load a shared library of this one without an import, as PyTorch does with CUDA's."""
    present = packages(without=_wheels.cache())
    if name in present and not re.search(r"(?m)^[^,]*(\.so[.\d]*|\.dll|\.dylib),", present[name].text("RECORD")):
        return []
    pattern = re.compile(r"(?m)^Requires-Dist: ([\w.-]+)(?!.*extra ==)")
    needs = {user: set(map(plain, pattern.findall(package.text("METADATA")))) for user, package in present.items()}
    users = [name]
    for used in users:
        users += [user for user in needs if used in needs[user] and user not in users]
    return users[1:]
