"""Runs a command as if the kernel had no Landlock and no IPv6, and forbade user namespaces. A part of .ci/plain-linux.

It needs root: anybody else must set `no_new_privs` to load a seccomp filter, which ordinary processes do not have.
"""

import ctypes
import errno
import os
import signal
import socket
import sys

# From seccomp.h and sched.h.
SCMP_ACT_ALLOW = 0x7FFF0000
SCMP_ACT_ERRNO = 0x00050000
SCMP_CMP_MASKED_EQ = 7
SCMP_FLTATR_CTL_NNP = 3
CLONE_NEWUSER = 0x10000000


class Comparison(ctypes.Structure):
    """`struct scmp_arg_cmp`."""

    _fields_ = [
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    ]


NEW_USER_NAMESPACE = Comparison(0, SCMP_CMP_MASKED_EQ, CLONE_NEWUSER, CLONE_NEWUSER)
IPV6 = Comparison(0, SCMP_CMP_MASKED_EQ, 0xFFFFFFFF, socket.AF_INET6)

# The system call, its error, and the condition for failing.
RULES = [
    (b"landlock_create_ruleset", errno.ENOSYS, None),
    (b"landlock_add_rule", errno.ENOSYS, None),
    (b"landlock_restrict_self", errno.ENOSYS, None),
    (b"unshare", errno.EPERM, NEW_USER_NAMESPACE),
    (b"clone", errno.EPERM, NEW_USER_NAMESPACE),
    # A filter cannot read the flags of this call. Programs fall back to `clone`.
    (b"clone3", errno.ENOSYS, None),
    (b"socket", errno.EAFNOSUPPORT, IPV6),
]


def check(result: int) -> None:
    if result < 0:
        sys.exit(f"cannot set up the seccomp filter: {os.strerror(-result)}")


def main() -> None:
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(SCMP_ACT_ALLOW))
    check(seccomp.seccomp_attr_set(context, SCMP_FLTATR_CTL_NNP, 0))
    for name, error, condition in RULES:
        call = seccomp.seccomp_syscall_resolve_name(name)
        conditions = (0, None) if condition is None else (1, ctypes.byref(condition))
        check(seccomp.seccomp_rule_add_array(context, SCMP_ACT_ERRNO | error, call, *conditions))
    check(seccomp.seccomp_load(context))
    # Python ignores these signals, and the command would inherit that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
