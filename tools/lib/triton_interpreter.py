"""Makes Triton's interpreter faster, with the same results, and lets it run the kernels of fla-core."""

import dataclasses
from collections.abc import Iterator
from typing import Any

import triton.language as tl
from triton.runtime import interpreter
from triton.runtime.autotuner import Autotuner

__all__ = ["allow_libraries", "speed_up"]


class _Index(int):
    """The index of a loop, which in a compiled kernel is a tensor."""

    def to(self, dtype: Any) -> Any:
        return tl.full((), int(self), dtype)


def _indices(*bounds: Any) -> Iterator[_Index]:
    return map(_Index, range(*bounds))


def allow_libraries() -> None:
    """Let an autotuner take its first config without timing any, and fla-core convert its loop indices."""
    prune = Autotuner.prune_configs

    def run(self: Any, *arguments: Any, **options: Any) -> None:
        if self.base_fn.__module__.startswith("fla."):
            self.base_fn.__globals__["range"] = _indices
        self.nargs = dict(zip(self.arg_names, arguments, strict=False))
        self.fn.run(*arguments, **options, **prune(self, options)[0].all_kwargs())

    Autotuner.run = run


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
