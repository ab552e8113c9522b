"""The verdict of a first-step check, and its storage, so that a restarted job need not check again.

The first-step check compares a model's results with those of plain mode, in which all fast paths are off.
Training, alignment and the inference engine store each verdict in a file:

    FOLDER/first_step_check/KEY/SUBJECT.json

KEY is a hash of the things that decide which machine code runs, such as the GPU model, the library versions,
tokenmill's own code and the layout. SUBJECT names the thing that was checked, such as one model of a job.
"""

import contextlib
import functools
import hashlib
import importlib.metadata
import types
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import torch

from tokenmill import storage
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, FastPath, in_plain_mode, off_now
from tokenmill.kernels.libraries.checks import is_assumed_passed

_LIBRARIES = ("triton", "fla-core", "flash-attn-3", "flash-attn-4", "torchao")
_PACKAGES = ("kernels", "parallel", "models", "inference", "training", "alignment")
"""The packages whose source is hashed into the key, because the passes of a check run their code."""
_switch = types.SimpleNamespace(is_forced=False)


@dataclass(frozen=True, kw_only=True)
class CheckVerdict:
    """The result of comparing a computation with plain mode."""

    outcome: Literal["passed", "faulty", "unexplained", "unchecked"]
    """The outcome of the check.

    ``faulty`` means that specific fast paths cause a mismatch, and ``unexplained`` that no fast path accounts
    for it. ``unchecked`` means that no comparison was possible.
    """
    off: tuple[FastPath, ...] = ()
    """The fast paths to turn off."""
    used: tuple[FastPath, ...] = ()
    """The fast paths that the computation used when it ran as configured."""
    detail: str = ""
    """A description of the largest deviation, with its location and tolerance, or of the error."""
    excess: float | None = None
    """The largest deviation, in multiples of its tolerance. None if it is not a finite number."""

    def describe(self) -> str:
        """Return the log message for this verdict, which is a warning unless the check passed."""
        if self.outcome == "passed":
            return f"first-step check passed for {', '.join(self.used) or 'no fast path'}: {self.detail}"
        if self.outcome == "unchecked":
            return f"first-step check not done, so the fast paths are not checked: {self.detail}"
        action = "No single fast path explains it, so the job continues in plain mode"
        if self.outcome == "faulty":
            names = ", ".join(f"{name} ({FAST_PATHS[name]})" for name in self.off)
            action = f"The job continues, more slowly, without {names}"
        return (
            f"first-step check failed: {self.detail}. {action}. "
            "To report it, run `tokenmill doctor` and send its doctor.json"
        )


def is_check_due(device: torch.device) -> bool:
    """Return whether a job on this device should run the first-step check.

    Normally it does so on a GPU, unless the process is in plain mode.
    """
    if in_plain_mode():
        return False
    return bool(_switch.is_forced) or (device.type == "cuda" and not is_assumed_passed())


@contextlib.contextmanager
def forcing_checks() -> Iterator[None]:
    """Make this process's jobs run the first-step check on any device, for tests and tools."""
    was_forced = _switch.is_forced
    _switch.is_forced = True
    try:
        yield
    finally:
        _switch.is_forced = was_forced


def device_model(device: torch.device) -> str:
    """Return the model name of a GPU, or the device type for other devices."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type


def verdicts_url(folder: str, device: torch.device, setup: Any) -> str:
    """Return the folder for the verdicts that apply to this device, software and set of fast paths.

    Args:
        folder: a parent folder that survives a restart of the job.
        device: the device that the model runs on.
        setup: JSON-like values for everything else that selects kernels, such as dtype, sizes and layout.
    """
    key = storage.dump_json([device_model(device), _describe_software(), sorted(off_now()), setup])
    return storage.join(folder, "first_step_check", hashlib.sha256(key).hexdigest()[:16])


def read_verdicts(url: str) -> dict[str, CheckVerdict]:
    """Read the verdicts in a folder from ``verdicts_url``, and return them by subject."""
    verdicts = {}
    for name in storage.list_names(url):
        stored = storage.read_json(storage.join(url, name))
        fast_paths = {key: tuple(stored[key]) for key in ("off", "used")}
        verdicts[name.removesuffix(".json")] = CheckVerdict(**stored | fast_paths)
    return verdicts


def write_verdict(url: str, subject: str, verdict: CheckVerdict) -> None:
    """Store the verdict on a subject, such as one model of a job, in a folder of ``verdicts_url``."""
    storage.write_atomic(storage.join(url, f"{subject}.json"), storage.dump_json(asdict(verdict), indent=2))


@functools.cache
def _describe_software() -> dict[str, str]:
    """Return the versions of the libraries and a hash of tokenmill's model code.

    The hash covers this file, so it also changes with the format of a verdict.
    """
    versions = {"torch": str(torch.__version__), "cuda": str(torch.version.cuda or torch.version.hip)}
    for name in _LIBRARIES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[name] = importlib.metadata.version(name)
    root = Path(__file__).parents[2]
    sources = sorted(path for package in _PACKAGES for path in (root / package).rglob("*.py"))
    return versions | {"tokenmill": hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()}
