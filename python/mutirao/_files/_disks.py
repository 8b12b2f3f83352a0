"""Tells whether a worker has the very directory that the caller has. The same name does not prove that.

It also bypasses what this machine has cached of a network disk, and corrects for the clock of its server. The program
`mutirao` embeds this module for `--software`, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import functools
import os
import platform
import time
from collections.abc import Callable

# The machine, the device, the inode, and whether the disk is one of the network. It is empty for a missing directory.
Mark = tuple[object, ...]

# How the types of such file systems begin.
_OF_THE_NETWORK = ("nfs", "cifs", "smb", "lustre", "gpfs", "ceph", "beegfs", "panfs", "9p", "virtiofs", "fuse.")

# From Linux's `fcntl.h` and `stat.h`.
_AT_FDCWD = -100
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_BASIC_STATS = 0x7FF
_STATX_BYTES = 256

# How many seconds the clock of a file server is ahead, by device.
_leads: dict[int, float] = {}


@functools.cache
def machine() -> str:
    with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id") as file:
        return file.read()
    return platform.node()


def mark_of(directory: str) -> Mark:
    try:
        os.scandir(directory).close()
        status = os.stat(directory)
    except (OSError, ValueError):
        return ()
    is_share = os.name == "nt" and os.path.realpath(directory)[:2] == r"\\"
    return machine(), status.st_dev, status.st_ino, is_share or status.st_dev in devices_of(_OF_THE_NETWORK)


def are_same(one: Mark, other: Mark) -> bool:
    """Machines installed from one image have the same inodes, so these count only on a disk of the network."""
    return bool(one and other and one[2] == other[2] and (one[:2] == other[:2] or one[3] or other[3]))


@functools.cache
def devices_of(types: tuple[str, ...]) -> set[int]:
    """Those of the mounted file systems whose type begins with one of these. It is empty except on Linux."""
    with contextlib.suppress(OSError), open("/proc/self/mountinfo", errors="replace") as mounts:
        devices = (line.split()[2] for line in mounts if line.partition(" - ")[2].startswith(types))
        return {os.makedev(*map(int, device.split(":"))) for device in devices}
    return set()


@functools.cache
def _is_remote(device: int) -> bool:
    # The device may have been mounted on demand, since the list was cached.
    return device in devices_of.__wrapped__(_OF_THE_NETWORK)


def current_stat(path: str | os.PathLike[str]) -> os.stat_result:
    """Like `os.stat`, but shows what other machines have just done. NFS otherwise answers from a cache for a minute."""
    try:
        status = os.stat(path)
        if not _is_remote(status.st_dev):
            return status
    except FileNotFoundError:
        if not devices_of(_OF_THE_NETWORK):
            raise
    whole = os.path.abspath(path)
    # A directory that has changed forgets the names that it has cached. The sandbox may deny a look at it.
    if os.environ.get("JOB_CONFINED") != "1":
        _refresh_above(os.path.dirname(whole), int(time.monotonic()))
        _refresh(os.path.dirname(whole))
    _refresh(whole)
    return os.stat(path)


@functools.lru_cache(maxsize=256)
def _refresh_above(directory: str, second: int) -> None:
    """Refreshes the directories above this one, from the top. The files of a scan share that within one `second`."""
    if (parent := os.path.dirname(directory)) != directory:
        _refresh_above(parent, second)
        _refresh(parent)


def _refresh(path: str) -> None:
    _statx()(_AT_FDCWD, os.fsencode(path), _AT_STATX_FORCE_SYNC, _STATX_BASIC_STATS)


@functools.cache
def _statx() -> Callable[..., object]:
    """Opening a file would refresh it too, but closing it would release this process's locks, such as SQLite's."""
    import ctypes

    statx = getattr(ctypes.CDLL(None), "statx", None)
    return lambda *arguments: statx and statx(*arguments, ctypes.create_string_buffer(_STATX_BYTES))


def clock_lead(path: str, status: os.stat_result) -> float:
    """How many seconds the clock that sets this file's timestamps is ahead of this machine's.

    On a network disk, it is measured once, with a temporary file. It is 0 if that cannot be written.
    """
    if status.st_dev in _leads or not _is_remote(status.st_dev):
        return _leads.get(status.st_dev, 0)
    _leads[status.st_dev] = 0
    # Whatever watches a project ignores names like this one, which NFS also creates.
    name = f".nfs{os.urandom(8).hex()}"
    for directory in (os.path.expanduser("~"), path if os.path.isdir(path) else os.path.dirname(os.path.abspath(path))):
        with contextlib.suppress(OSError):
            if os.environ.get("JOB_CONFINED") != "1" and os.stat(directory).st_dev == status.st_dev:
                with open(probe := os.path.join(directory, name), "xb") as file:
                    _leads[status.st_dev] = os.fstat(file.fileno()).st_mtime - time.time()
                os.remove(probe)
                break
    return _leads[status.st_dev]
