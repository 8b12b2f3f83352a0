"""Says which platforms the workers have, and which wheels run there."""

from __future__ import annotations

import os
import platform
import re
import sys
from typing import NamedTuple

_MACHINE = {"amd64": "x86_64", "arm64": "aarch64"}.get(platform.machine().lower(), platform.machine().lower())
PLATFORM = {"darwin": "macos", "win32": "windows"}.get(sys.platform, sys.platform) + f"-{_MACHINE}"

_MARKERS = ("os_name", "sys_platform", "platform_system", "platform_machine")
_KNOWN = {
    "linux-x86_64": ("posix", "linux", "Linux", "x86_64"),
    "linux-aarch64": ("posix", "linux", "Linux", "aarch64"),
    "macos-x86_64": ("posix", "darwin", "Darwin", "x86_64"),
    "macos-aarch64": ("posix", "darwin", "Darwin", "arm64"),
    "windows-x86_64": ("nt", "win32", "Windows", "AMD64"),
}

# For a worker of another platform that does not name its own.
_USUAL_GLIBC = 28


class Target(NamedTuple):
    """A platform as workers name it, and the minor version of its glibc, or 0."""

    platform: str
    glibc: int

    def __str__(self) -> str:
        return f"{self.platform} with glibc 2.{self.glibc}" if self.glibc else self.platform

    def markers(self) -> dict[str, str]:
        """What the conditions of requirements ask about."""
        return dict(zip(_MARKERS, _KNOWN[self.platform]))

    def tags(self) -> list[str]:
        """The platforms in the names of its wheels, the best first."""
        _, system, _, machine = _KNOWN[self.platform]
        if system == "win32":
            return ["win_amd64"]
        if system == "darwin":
            versions = [f"{major}_0" for major in range(14 if machine == "arm64" else 13, 10, -1)]
            versions += [f"10_{minor}" for minor in range(16, 3, -1)]
            return [f"macosx_{version}_{kind}" for version in versions for kind in (machine, "universal2")]
        glibc = self.glibc or _USUAL_GLIBC
        names = [f"manylinux_2_{minor}" for minor in range(glibc, 4, -1)]
        names += [f"manylinux{name}" for name, minor in ((2014, 17), (2010, 12), (1, 5)) if minor <= glibc]
        if self.platform == PLATFORM and HERE.glibc:
            # A local build does not say which glibc it needs.
            names.append("linux")
        return [f"{name}_{machine}" for name in names]

    def runs(self, wheel: str) -> bool:
        """`wheel` is the name of a file that was chosen for this target, or that runs here."""
        platforms = wheel.removesuffix(".whl").rpartition("-")[2].split(".")
        return self == HERE or not {"any", *self.tags()}.isdisjoint(platforms)


def _own_glibc() -> int:
    try:
        return int(str(os.confstr("CS_GNU_LIBC_VERSION")).split(".")[1])
    except (AttributeError, IndexError, OSError, ValueError):
        return 0


HERE = Target(PLATFORM, _own_glibc())


def targets_for(workers: list[list[str]]) -> list[Target]:
    """One for each glibc of these workers, the oldest first. They have this platform, or else the most frequent one."""
    platforms = [name for names in workers for name in names if name in _KNOWN]
    if not platforms:
        return [HERE]
    chosen = PLATFORM if PLATFORM in platforms else max(sorted(platforms), key=platforms.count)
    versions = {_glibc_among(names) for names in workers if chosen in names}
    if chosen == PLATFORM and HERE.glibc:
        # What runs here also runs with a later one.
        versions = {min(version or HERE.glibc, HERE.glibc) for version in versions}
    elif chosen != PLATFORM and chosen.startswith("linux"):
        versions = {version or _USUAL_GLIBC for version in versions}
    return [Target(chosen, version) for version in sorted(versions)]


def _glibc_among(names: list[str]) -> int:
    return max((int(found[1]) for name in names if (found := re.fullmatch(r"glibc-2-(\d{1,3})", name))), default=0)
