"""In a private cluster, a long answer goes to the caller as a file, which the caller deletes.

Master and worker would keep their copies of it until the program ends. The job's own answer is then empty.
"""

from __future__ import annotations

import os

# The longest answer that goes through the master, in bytes.
_MAX_INLINE = 2 << 10


def hand_over(answer: bytes, directory: str, job_id: str) -> bytes:
    """Returns the answer for the job. `directory` is the caller's, or empty."""
    if not directory or len(answer) <= _MAX_INLINE:
        return answer
    try:
        with open(os.path.join(directory, job_id), "wb") as file:
            file.write(answer)
    except OSError:
        return answer
    return b""
