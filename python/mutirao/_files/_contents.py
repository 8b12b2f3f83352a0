"""Hashes the contents of files, and tells when a file's timestamps may hide a change. Nothing here raises `OSError`."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import stat
import time
from collections.abc import Callable

from . import _disks

# Files up to this size, in bytes, are cheaper to hash in each call than to flush.
MAX_REHASHED = 1 << 20

# The kernel writes a modified page to disk within this many seconds.
_WRITEBACK_DELAY = 60

_PIECE = 1 << 20


def content_of(path: str) -> str:
    """The hash of a regular file, or an empty string if it cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return ""
        # Closing another descriptor would release this process's locks on the file, such as those of SQLite.
        if (descriptor := descriptor_of(status)) is not None:
            content = _hash(functools.partial(os.pread, descriptor, _PIECE))
            if os.path.samestat(os.fstat(descriptor), status):
                return content
        with open(path, "rb", buffering=0) as file:
            return _hash(lambda _: file.read(_PIECE))
    return ""


def _hash(read_at: Callable[[int], bytes]) -> str:
    digest = hashlib.sha256()
    offset = 0
    while piece := read_at(offset):
        digest.update(piece)
        offset += len(piece)
    return digest.hexdigest()[:32]


def descriptor_of(status: os.stat_result) -> int | None:
    """A descriptor with which this process has that file open."""
    for name in os.listdir("/dev/fd") if os.path.isdir("/dev/fd") else ():
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(int(name)), status):
                return int(name)
    return None


def may_change_unseen(path: str) -> bool:
    """Whether a write through a memory map may leave the timestamps as they are.

    Only the first write to a page updates them, until that page is written to disk. On tmpfs it never is.
    """
    with contextlib.suppress(OSError):
        status = os.stat(path)
        if status.st_dev in _disks.devices_of(("tmpfs", "ramfs")):
            return True
        if status.st_ctime < time.time() - _WRITEBACK_DELAY:
            return False
        if status.st_size > MAX_REHASHED and os.name == "posix":
            with contextlib.ExitStack() as stack:
                descriptor = descriptor_of(status)
                os.fsync(stack.enter_context(open(path, "rb")) if descriptor is None else descriptor)
        return status.st_size <= MAX_REHASHED
    return False
