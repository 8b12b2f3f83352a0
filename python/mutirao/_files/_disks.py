"""Tells whether a worker has the very directory that the caller has. The same name does not prove that."""

from __future__ import annotations

import contextlib
import functools
import os
import platform

# The machine, the device, the inode, and whether the disk is one of the network. It is empty for a missing directory.
Mark = tuple[object, ...]

# How the types of such file systems begin.
_OF_THE_NETWORK = ("nfs", "cifs", "smb", "lustre", "gpfs", "ceph", "beegfs", "panfs", "9p", "virtiofs", "fuse.")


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
