"""Simulated macOS for every Python process that has this folder on ``PYTHONPATH``; see ``simulated_macos``.

Only calls from tokenmill see the simulation. Its libraries are builds for Linux, and keep their Linux.
"""

import ctypes
import errno
import fcntl
import importlib
import json
import os
import resource
import sys

F_GETPATH = 50
SYSCTL = {
    b"kern.bootsessionuuid": b"5E6FFEBE-0000-4000-8000-000000000000",
    b"machdep.cpu.brand_string": b"Apple M2",
}


def is_ours():
    """Return whether tokenmill has called the caller, itself or through the standard library."""
    frame = sys._getframe(1).f_back
    while frame is not None:
        name = getattr(frame.f_globals.get("__spec__"), "name", "").partition(".")[0]
        if name not in sys.stdlib_module_names or "importlib" in name or frame.f_code.co_name == "<module>":
            return name == "tokenmill"
        frame = frame.f_back
    return False


def replace(module, name, simulated):
    real = getattr(module, name)

    def call(*arguments, **keywords):
        return simulated(real, *arguments, **keywords) if is_ours() else real(*arguments, **keywords)

    setattr(module, name, call)
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if real in supported:
            supported.add(call)


def hide(module, names):
    hidden = {name: vars(module).pop(name) for name in names if name in vars(module)}

    def find(name):
        if name not in hidden or sys._getframe(1).f_globals.get("__name__", "").startswith("tokenmill"):
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return hidden[name]

    module.__getattr__ = find


def is_linux_path(path):
    return f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/"))


def without_linux_paths(real, path, *arguments, **keywords):
    if is_linux_path(path):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
    return real(path, *arguments, **keywords)


def audit(event, arguments):
    if (
        event in ("open", "os.listdir", "os.scandir", "os.mkdir")
        and is_linux_path(arguments[0])
        and is_ours()
    ):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])
    if event == "os.fork" and is_ours():
        raise SystemExit("fork without exec is unsafe on macOS")


def getrusage(real, who):
    user, kernel, kibibytes, *rest = real(who)
    return resource.struct_rusage((user, kernel, 1024 * kibibytes, *rest))


def setrlimit(real, kind, limits):
    if kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA, resource.RLIMIT_STACK):
        raise ValueError("current limit exceeds maximum limit")
    real(kind, limits)


def control_file(real, descriptor, command, argument=0):
    if command == F_GETPATH:
        return os.fsencode(os.readlink(f"/proc/self/fd/{descriptor}")).ljust(len(argument), b"\0")
    return real(descriptor, command, argument)


def putenv(real, name, value):
    if name == b"GLOO_SOCKET_IFNAME":  # so that gloo finds the loopback only under its name on macOS
        value = {b"lo0": b"lo", b"lo": b"absent"}.get(value, value)
    real(name, value)


class LibSystem:
    """The C library without prctl, mallopt and malloc_trim."""

    def sysctlbyname(self, name, value, *_):
        value.value = SYSCTL[name]
        return 0


class Library(ctypes.CDLL):
    def __new__(cls, name, *arguments, **keywords):
        if not is_ours():
            return super().__new__(cls)
        if name is not None:
            raise OSError(f"dlopen({name}): no such file")
        return LibSystem()


ctypes.CDLL = Library
importlib.import_module("multiprocessing.heap").Arena._dir_candidates = []  # it has /dev/shm only on Linux
for module_name, missing in json.loads(os.environ["MISSING_ON_MACOS"]).items():
    hide(importlib.import_module(module_name), missing)
for function in ("stat", "lstat", "statvfs", "readlink"):
    replace(os, function, without_linux_paths)
replace(os, "uname", lambda real: os.uname_result(("Darwin", *real()[1:])))
replace(os, "putenv", putenv)
replace(resource, "getrusage", getrusage)
replace(resource, "setrlimit", setrlimit)
replace(fcntl, "fcntl", control_file)
sys.addaudithook(audit)
if os.environ.pop("IS_FROM_TERMINAL", ""):  # children inherit the limit, as tokenmill may have raised it
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
