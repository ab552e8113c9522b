"""Selects the FlashAttention behind torch's operators: version 3 or 4 if installed, else torch's own.

``attention_cuda`` calls ``choose_flash`` before it uses those operators. Activating a version with
``activate_flash_attention_impl`` replaces the operators in the whole process. So a version is checked for
every head dim that it meets, and after one failure it is no longer used.
"""

import functools
import importlib.util
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import attention

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.libraries.attention_forms import FLASH_FORMS, build_form_check, build_joint_check
from tokenmill.kernels.libraries.checks import LibraryCheck, passes

_MODULES = {"FA3": "flash_attn_interface", "FA4": "flash_attn.cute"}
_VERSIONS = {9: ("FA3", "FA4"), 10: ("FA4",)}
"""The versions that torch accepts, by major compute capability, with the preferred one first."""
_failed: set[str] = set()


def choose_flash(query: Tensor) -> None:
    """Activate the best FlashAttention version that passes its check for this head dim and dtype.

    The active version stays as it is under torch.compile, during CUDA graph capture, and in inference mode
    while torch's own version is active.
    """
    if torch.compiler.is_compiling():
        return
    versions = _find_versions(query.device)
    if not versions or torch.cuda.is_current_stream_capturing():
        return
    if torch.is_inference_mode_enabled() and not attention.current_flash_attention_impl():
        return  # skip the checks, or a server's first request would wait for backward passes to compile
    candidates = versions if is_on("flash_library") else ()
    for version in candidates:
        if version in _failed:
            continue
        if passes(_build_check(version, query.shape[-1], query.dtype), query.device):
            _activate(version)
            return
        _failed.add(version)
    _activate(None)


def flash_checks(device: torch.device) -> list[LibraryCheck]:
    """Return the checks of the FlashAttention versions installed for a GPU, at a head dim of 128."""
    if torch.version.hip:
        return [build_form_check(form, 128, torch.bfloat16) for form in FLASH_FORMS]
    return [_build_check(version, 128, torch.bfloat16) for version in _find_versions(device)]


@functools.cache
def _find_versions(device: torch.device) -> tuple[str, ...]:
    major, _ = torch.cuda.get_device_capability(device)
    return tuple(version for version in _VERSIONS.get(major, ()) if _is_installed(_MODULES[version]))


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:
        return False
    except Exception:  # its parent package is there but broken, which the check will report
        return True


def _activate(version: str | None) -> None:
    """Activate a FlashAttention version in this process. None restores torch's own."""
    if version == attention.current_flash_attention_impl():
        return
    if version is None:
        attention.restore_flash_attention_impl()
    else:
        attention.activate_flash_attention_impl(version)


@functools.cache
def _build_check(version: str, head_dim: int, dtype: torch.dtype) -> LibraryCheck:
    """Build the check of a FlashAttention version in all forms of attention, since it replaces them all."""
    title = version.replace("FA", "FlashAttention-")
    check = build_joint_check(f"{title} (head dim {head_dim})", FLASH_FORMS, head_dim, dtype)

    def kernel(*inputs: Tensor) -> list[Tensor]:
        previous_version = attention.current_flash_attention_impl()
        try:
            _activate(version)
            results: list[Tensor] = check.kernel(*inputs)
            return results
        finally:
            _activate(previous_version)

    return replace(check, kernel=kernel)
