"""Build the Landlock rights and the seccomp filter that confine a program without namespaces.

Landlock (landlock(7)) restricts access to paths. The filter (seccomp(2)) blocks what Landlock does not:
sockets, IPC, keyrings, changes to file attributes, and whatever an older Landlock version lacks. A system
call that ``system_calls.txt`` does not list fails with ENOSYS, which makes libc fall back to an older call.
New system calls of a newer kernel therefore stay blocked.

``sandbox`` builds both as plain values with this module, and ``sandbox_supervisor`` applies them.
"""

import ctypes
import errno
import functools
import os
import sys
from pathlib import Path

Instruction = tuple[int, int, int, int | str]
"""A classic BPF instruction: (operation, jump if true, jump if false, operand)."""
OWN_PID = "pid"
"""The operand that the supervisor replaces by the program's PID."""
ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""AUDIT_ARCH_* of linux/audit.h, in the order of the columns of ``system_calls.txt``."""

_CREATE_RULESET = 444
_ASK_VERSION = 1
_NUM_RIGHTS = {1: 13, 2: 14, 3: 15, 5: 16}
"""Number of Landlock file rights, by the ABI version that added one: 2 REFER, 3 TRUNCATE, 5 IOCTL_DEV."""
_TRUNCATE_ABI = 3
_SCOPES_ABI = 6
_SCOPES = 0b11  # abstract Unix sockets and signals

# linux/bpf_common.h and linux/seccomp.h
_LOAD = 0x20
_AND = 0x54
_IF_EQUAL = 0x15
_RETURN = 0x06
_KILL = 0x80000000
_ERRNO = 0x50000
_ALLOW = 0x7FFF0000
_NUMBER_OFFSET = 0
_ARCHITECTURE_OFFSET = 4
_ARGUMENTS_OFFSET = 16
_DENY = _ERRNO | errno.EPERM

# These are equal on both architectures.
_NEW_NAMESPACES = 0x7E020000  # all CLONE_NEW* that clone takes
_SOCKET_TYPE = 0xF
_STREAM = 1
_SET_OWNER = (8, 15)  # F_SETOWN and F_SETOWN_EX, which direct SIGIO at any process
_IOCTLS = (0x541B, 0x5421, 0x5450, 0x5451)  # FIONREAD, FIONBIO, FIONCLEX, FIOCLEX
_ACCESS_MODE = 0o3
_TRUNCATE = 0o1000

_WITHOUT_EFFECT = (
    *("chmod", "fchmod", "fchmodat", "utime", "utimes", "futimesat", "utimensat"),
    *("listxattr", "llistxattr", "flistxattr"),
)
"""System calls that return success without running, so that ``shutil.copy2`` works.

They cannot be allowed for some files only, because a seccomp filter cannot read paths.
"""


def find_landlock_abi() -> int:
    """Return the kernel's Landlock ABI version, or 0 if Landlock is missing or disabled."""
    arguments = map(ctypes.c_long, (_CREATE_RULESET, 0, 0, _ASK_VERSION))
    return max(0, int(ctypes.CDLL(None).syscall(*arguments)))


def find_machine() -> str:
    """Return the architecture whose system calls this interpreter makes."""
    machine = os.uname().machine
    return machine if sys.maxsize > 2**32 else f"{machine} with 32 bits"


def build_ruleset(abi: int) -> dict[str, int]:
    """Return the rights on files and the scopes that a version of Landlock can restrict."""
    num_rights = max(count for first_abi, count in _NUM_RIGHTS.items() if first_abi <= abi)
    return {"rights": (1 << num_rights) - 1, "scopes": _SCOPES if abi >= _SCOPES_ABI else 0}


def read_numbers(machine: str) -> dict[str, int]:
    """Return the number of each listed system call that an architecture has."""
    column = 1 + list(ARCHITECTURES).index(machine)
    lines = Path(__file__).with_name("system_calls.txt").read_text().splitlines()
    rows = [line.split() for line in lines if line and not line.startswith("#")]
    return {row[0]: int(row[column]) for row in rows if row[column] != "-"}


@functools.cache
def build_filter(machine: str, abi: int) -> tuple[Instruction, ...]:
    """Return the seccomp filter that blocks what Landlock version ``abi`` does not (0 for no Landlock)."""
    rules = _build_rules(abi)
    # Kill the program unless it runs on the expected architecture, and then load the system call's number.
    program: list[Instruction] = [
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_IF_EQUAL, 1, 0, ARCHITECTURES[machine]),
        *_always(_KILL),  # the calls of 32-bit programs have other numbers
        (_LOAD, 0, 0, _NUMBER_OFFSET),
    ]
    # Each listed call gets a test that runs its rule if the number matches, and otherwise skips the rule.
    for name, number in read_numbers(machine).items():
        rule = rules.get(name, _always(_ALLOW))
        program += [(_IF_EQUAL, 0, len(rule), number), *rule]
    return (*program, *_always(_ERRNO | errno.ENOSYS))


def _build_rules(abi: int) -> dict[str, list[Instruction]]:
    """Return the filter instructions for each system call that is not simply allowed."""
    only_itself = _by_argument(0, (0, OWN_PID), _ALLOW, _DENY)  # the first argument is a PID
    rules = {
        "socket": _always(_DENY),
        # One of a pair of datagram sockets could send to any named socket.
        "socketpair": _by_argument(1, (_STREAM,), _ALLOW, _DENY, mask=_SOCKET_TYPE),
        "clone": _by_argument(0, (0,), _ALLOW, _DENY, mask=_NEW_NAMESPACES),
        "fcntl": _by_argument(1, _SET_OWNER, _DENY, _ALLOW),
        "ioctl": _by_argument(1, _IOCTLS, _ALLOW, _ERRNO | errno.ENOTTY),
        "prlimit64": only_itself,
        "sched_setaffinity": only_itself,
    }
    if abi < _SCOPES_ABI:  # Landlock cannot restrict signals yet
        rules |= {"kill": only_itself, "tgkill": only_itself}
    if abi:
        rules |= dict.fromkeys(_WITHOUT_EFFECT, _always(_ERRNO))  # the error number 0 means success
    if 0 < abi < _TRUNCATE_ABI:
        # Linux honours O_TRUNC even if the file is not opened for writing, and these Landlock versions allow
        # that. The access modes 0 and 3 are the two that do not open a file for writing.
        truncating_without_write = (_TRUNCATE, _TRUNCATE | _ACCESS_MODE)
        for name, flags_index in (("open", 1), ("openat", 2)):
            rules[name] = _by_argument(
                flags_index, truncating_without_write, _DENY, _ALLOW, mask=_TRUNCATE | _ACCESS_MODE
            )
        rules["truncate"] = _always(_DENY)
    return rules


def _always(action: int) -> list[Instruction]:
    return [(_RETURN, 0, 0, action)]


def _by_argument(
    index: int, values: tuple[int | str, ...], action: int, otherwise: int, *, mask: int = 0xFFFFFFFF
) -> list[Instruction]:
    """Return instructions that take ``action`` if argument ``index`` is among ``values``.

    Only the lower 32 bits of the argument are compared, as the kernel uses only those.
    """
    return [
        (_LOAD, 0, 0, _ARGUMENTS_OFFSET + 8 * index),
        (_AND, 0, 0, mask),
        # A match jumps over the remaining comparisons and over `otherwise`, to the last instruction.
        *((_IF_EQUAL, len(values) - position, 0, value) for position, value in enumerate(values)),
        *_always(otherwise),
        *_always(action),
    ]
