"""The envelope in which a call's result and the reports about it travel. Only this module knows its layout.

In a private cluster, a long answer goes to the caller as a file, which the caller deletes. Master and worker would keep
their copies of it until the program ends. The job's own answer is then empty.
"""

from __future__ import annotations

import os
import struct
from typing import NamedTuple

# The longest answer that goes through the master, in bytes.
_MAX_INLINE = 2 << 10

# Its last byte is the version of the layout.
_MAGIC = b"MUT\x02"

# The magic, `is_described`, and the length of each report. The reports and the pickle follow.
_HEADER = struct.Struct("<4s?5I")

# Release 0.5.0 has stored answers without `classes`.
_HEADERS = {_MAGIC: _HEADER, b"MUT\x01": struct.Struct("<4s?4I")}


class Answer(NamedTuple):
    """Each report is JSON, or empty. A neighbour can put anything into any field."""

    pickled: bytes | memoryview
    # Whether the pickle is a description for `_dataframes.rebuild`.
    is_described: bool = False
    # The reports of `_versions`, `_workdir`, `_reads` and `_classes`.
    versions: bytes = b""
    place: bytes = b""
    # Only stored answers of releases up to 0.7.0 have anything here.
    unused: bytes = b""
    reads: bytes = b""
    classes: bytes = b""


def pack(answer: Answer) -> list[bytes | memoryview]:
    """Returns pieces, so that a large pickle is not copied."""
    reports = answer[2:]
    return [_HEADER.pack(_MAGIC, answer.is_described, *map(len, reports)) + b"".join(reports), answer.pickled]


def unpack(data: bytes) -> Answer:
    """A stored answer in another layout, such as that of 0.4.0, has no `reads`, so its call runs again."""
    header = _HEADERS.get(data[: len(_MAGIC)])
    if header is None or len(data) < header.size:
        return Answer(data)
    _, is_described, *lengths = header.unpack_from(data)
    start = header.size
    reports = []
    for length in lengths:
        reports.append(data[start : start + length])
        start += length
    return Answer(memoryview(data)[start:], is_described, *reports)


def hand_over(answer: Answer, directory: str, job_id: str) -> list[bytes | memoryview]:
    """Returns the pieces of the answer for the job. `directory` is the caller's, or empty."""
    pieces = pack(answer)
    if not directory or sum(map(len, pieces)) <= _MAX_INLINE:
        return pieces
    try:
        with open(os.path.join(directory, job_id), "wb") as file:
            file.writelines(pieces)
    except OSError:
        return pieces
    return []
