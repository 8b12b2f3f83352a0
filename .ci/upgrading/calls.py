"""A user's program that lives through the upgrade: calls.py RELEASE NEED_OF_SHORT_CALLS NEED_OF_THE_LONG_CALL

One call lasts until the upgrade is over. Short ones follow each other, and the last starts after the upgrade.
All read a large table, which is sent as a shared value. The program prints a line for each right result,
and fails at the first wrong one or exception.
"""

import hashlib
import itertools
import os
import random
import sys
import time

import mutirao


def is_upgraded() -> bool:
    # A call must not look for the file itself: it fails if it has missed a file that the user has when it ends.
    return "upgraded" in os.listdir("/mnt/signals")


def compute(table: bytes, number: int) -> tuple[str, bytes]:
    """Every other result is too large for a message, and travels as a file."""
    return hashlib.sha256(table[number:]).hexdigest(), table[number:number + number % 2 * 100_000]


def short_call(table: bytes, number: int) -> tuple[str, bytes]:
    time.sleep(6)
    return compute(table, number)


def long_call(table: bytes) -> tuple[str, bytes]:
    print("the long call runs", file=sys.stderr, flush=True)
    while not is_upgraded():
        time.sleep(1)
    return compute(table, 1)


def main(release: str, short_need: str, long_need: str) -> None:
    table = random.Random(release + short_need).randbytes(300_000)

    def check(result: object, number: int) -> None:
        if result != compute(table, number):
            sys.exit(f"call {number} has a wrong result")
        print("right", flush=True)

    with mutirao.Executor(needs=[short_need]) as pool, mutirao.Executor(needs=[long_need]) as long_pool:
        sent = pool.share(table)
        long = long_pool.submit(long_call, sent)
        for number in itertools.count():
            is_last = is_upgraded()
            check(pool.submit(short_call, sent, number).result(), number)
            if is_last:
                break
        check(long.result(), 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
