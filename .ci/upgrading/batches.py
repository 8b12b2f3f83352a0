"""The batches of the load: their inputs, their command lines, and the bytes that they must produce."""

from __future__ import annotations

import hashlib
import itertools
import random
from pathlib import Path
from typing import NamedTuple

# The machine that submits, and its options. `--needs away` forces our jobs onto the neighbour's slots, and
# `--needs home` forces its jobs onto ours.
LOADS = {"plain": ("laptop", ""), "copies1": ("alpha", "--copies 2"), "copies2": ("beta", "--copies 2"),
         "borrowed": ("laptop", "--needs away"), "lent": ("gamma", "--needs home")}
# The same for the jobs that only one worker can run.
ORIGINS = LOADS | {"at-alpha": ("alpha", ""), "at-beta": ("beta", "")}
BLOB = random.Random(0).randbytes(70_000)
# Its arguments are the batch, the number of the job and the batch before it. `expected` computes the same outputs.
# The checkpoint `journal` has random lines, so a job that starts from nothing cannot write the same one again.
JOB = """#!/bin/sh -e
note() { { [ ! -e journal ] || cat journal; echo "$1 $(od -An -N8 -tx8 /dev/urandom)"; } > next; mv next journal; }
if [ -n "$UNTIL" ]; then
    trap 'note stopped; exit 143' TERM
    note started
    until [ -e "/mnt/signals/$UNTIL" ]; do sleep 3 & wait; note step; done
fi
case $1 in held-*) [ -e /mnt/signals/upgraded ] || echo "started too early" ;; loop-*) sleep 9 ;; esac
mkdir -p parts
{ cat "${SEED:-seed}"; echo "$2"; } | tee result
cat result data/deep/blob > "parts/$1-$2"
[ "$2" != 1 ] || seq 15000
[ -z "$3" ] || { cat after/*/*/result parts/"$3"-? after/*.stdout | sha256sum; grep -c '"EXIT":0' after/*.jsonl; }
"""


class Batch(NamedTuple):
    name: str
    load: str
    client: str  # "old" or "new"
    size: int = 2
    after: Batch | None = None
    options: str = ""
    has_setup: bool = False
    until: str = ""  # the signal that ends a long job
    edit: str = ""  # added to the input `seed`

    @property
    def seed(self) -> str:
        return f"{self.name}{self.edit}\n"


def expected(batch: Batch, number: int) -> dict[str, bytes]:
    result = f"{batch.seed.upper() if batch.has_setup else batch.seed}{number}\n".encode()
    printed = result + ("".join(f"{n}\n" for n in range(1, 15001)).encode() if number == 1 else b"")
    if batch.after:
        before = [expected(batch.after, n + 1).values() for n in range(batch.after.size)]
        digest = hashlib.sha256(b"".join(itertools.chain(*zip(*before, strict=True)))).hexdigest()
        printed += f"{digest}  -\n{batch.after.size}\n".encode()
    return {"files/result": result, f"files/parts/{batch.name}-{number}": result + BLOB, "stdout": printed}


def has_expected_bytes(batch: Batch, directory: Path, leftovers: int = 0) -> bool:
    """Compares all outputs but the journal, in the folders that `DIRECTORY/*` names in a shell.

    `leftovers` more folders are from jobs that an update has dropped.
    """
    saved = [{str(file.relative_to(job)): file.read_bytes() for file in [*job.glob("stdout"), *job.glob("files/**/*")]
              if file.is_file() and file.name != "journal"} for job in directory.glob("[!.]*")]
    return len(saved) == batch.size + leftovers and all(expected(batch, n + 1) in saved for n in range(batch.size))


def write_inputs(batch: Batch, place: Path) -> None:
    (place / "data/deep").mkdir(parents=True, exist_ok=True)
    (place / "seed").write_text(batch.seed)
    (place / "data/deep/blob").write_bytes(BLOB)
    (place / "data/job").write_text(JOB)
    (place / "data/job").chmod(0o755)


def client_words(batch: Batch) -> list[str]:
    """`each` for several jobs, and `submit` for one."""
    before = batch.after.name if batch.after else ""
    options = f"--batch {batch.name} --input seed --input data {ORIGINS[batch.load][1]} {batch.options}".split()
    if before:
        options += ["--after", before]
    if batch.has_setup:
        options += ["--setup", "tr a-z A-Z < seed > prepared", "--env", "SEED=prepared"]
    if batch.until:
        options += ["--checkpoint", "journal", "--env", f"UNTIL={batch.until}"]
    if batch.size == 1:
        job = f"data/job {batch.name} 1 {before}"
        return ["submit", *options, "--output-dir", "saved/1/files", "shell.run", "--", *job.split()]
    job = f"data/job {batch.name} {{}} {before}"
    return ["each", *options, "--output-dir", "saved", job, ":::", f"1..{batch.size}"]
