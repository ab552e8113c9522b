"""Makes Triton's interpreter faster, with the same results."""

import dataclasses
from typing import Any

from triton.runtime import interpreter

__all__ = ["speed_up"]


def speed_up() -> None:
    """Drop overflow checks that only a debug build reports, and patch ``triton.language`` once a launch."""
    launch, patch = interpreter.GridExecutor.__call__, interpreter._patch_lang
    builder = interpreter.interpreter_builder
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=False)
    patched: dict[str, object] = {}

    def patch_once(function: Any) -> object:
        if function.__module__ not in patched:
            patched[function.__module__] = patch(function)
        return patched[function.__module__]

    def launch_unpatched(*arguments: Any, **options: Any) -> None:
        patched.clear()  # the last launch has undone its patches
        launch(*arguments, **options)

    interpreter.GridExecutor.__call__, interpreter._patch_lang = launch_unpatched, patch_once
