"""Runs a command as some containers do, with a seccomp filter under which `ptrace` fails."""

import ctypes
import errno
import os
import struct
import sys

LOAD, IF_EQUAL, RETURN = 0x20, 0x15, 0x06
FAIL, ALLOW = 0x50000 | errno.EPERM, 0x7FFF0000
PR_SET_SECCOMP, FILTER = 22, 2

if __name__ == "__main__":
    ptrace = {"x86_64": 101, "aarch64": 117}[os.uname().machine]
    lines = [(LOAD, 0, 0, 0), (IF_EQUAL, 0, 1, ptrace), (RETURN, 0, 0, FAIL), (RETURN, 0, 0, ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in lines))
    assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, FILTER, struct.pack("HP", len(lines), ctypes.addressof(code))) == 0
    os.execvp(sys.argv[1], sys.argv[1:])
