"""Searches an output for a text, also within the common compressed formats."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import importlib
import io
import lzma
import mmap
import shutil
import subprocess
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

# Formats keep their metadata at the start, and unpacking a large file would take as long as the step did.
_MAX_UNPACKED_BYTES = 256 << 20
_CHUNK_BYTES = 1 << 20

_READERS: dict[bytes, Any] = {b"\x1f\x8b\x08": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\0": lzma.open}
_ZSTD = b"\x28\xb5\x2f\xfd"


def may_contain(path: Path, text: bytes) -> bool:
    """Also true for a Zstandard file if this machine cannot unpack it."""
    if path.stat().st_size == 0:
        return False
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        if content.find(text) >= 0:
            return True
        head = content[:_CHUNK_BYTES]
    if head.startswith(_ZSTD):
        return _zstd_may_contain(path, text)
    # A damaged file, or one that only begins like these formats, is searched as far as it can be read.
    with contextlib.suppress(OSError, EOFError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.BadZipFile):
        return any(_search(stream, text) for stream in _streams(path, head))
    return False


def _streams(path: Path, head: bytes) -> Iterator[IO[bytes]]:
    if head.startswith(b"PK\x03\x04"):
        with zipfile.ZipFile(path) as archive:
            yield from map(archive.open, archive.infolist())
    for magic, reader in _READERS.items():
        if head.startswith(magic):
            yield reader(path)
        # The header of a CRAM file is its first block, which follows a few numbers of varying length.
        elif head.startswith(b"CRAM") and (start := head.find(magic, 26, 128)) >= 0:
            with path.open("rb") as file:
                file.seek(start)
                yield reader(file)


def _search(stream: IO[bytes], text: bytes) -> bool:
    window = b""
    unpacked = 0
    with stream:
        assert isinstance(stream, io.BufferedIOBase)
        # `read1` returns what it has before it meets the data behind a block.
        while unpacked < _MAX_UNPACKED_BYTES and (chunk := stream.read1(_CHUNK_BYTES)):
            window = window[-len(text) :] + chunk
            unpacked += len(chunk)
            if text in window:
                return True
    return False


def _zstd_may_contain(path: Path, text: bytes) -> bool:
    if program := shutil.which("zstd"):
        with subprocess.Popen([program, "-dcq", path], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            assert process.stdout
            return _search(process.stdout, text)
    try:
        return _search(importlib.import_module("compression.zstd").open(path), text)
    except Exception:
        return True
