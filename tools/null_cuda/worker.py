"""Runs the cases of one mode, each in a fork, so that torch is imported once; prints rows as JSON."""

import contextlib
import importlib
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TextIO
from unittest import mock

from tools.lib.program import Row, exit_on_sigterm, new_row
from tools.null_cuda import compute, device
from tools.null_cuda.cases import CASES, Case

__all__ = ["install", "main"]

MAX_CASE_SECONDS = 1800


def install(mode: str) -> None:
    """Put the stand-in's Python side into this process."""
    device.watch_attention(computes=mode == "compute")
    if mode == "compute":
        compute.install()
    else:
        device.count_triton()
        with contextlib.suppress(ModuleNotFoundError):  # bench/gpu_step also runs releases without checks
            importlib.import_module("tokenmill.kernels.libraries.checks").assume_passed()


def _run(case: Case, arch: str, folder: str, emit: Callable[[Row], None]) -> None:
    os.setpgid(0, 0)
    os.chdir(folder)
    gpus = ",".join(map(str, range(case.num_gpus)))
    os.environ.update(NULL_GPU_ARCH=arch, NULL_GPU_MODE=case.mode, CUDA_VISIBLE_DEVICES=gpus)
    install(case.mode)
    if case.mode == "count":  # no kernel runs, so the product is wrong
        mock.patch("tokenmill.parallel.gpu_check.check_matmul").start()
    try:
        rows = 0
        for rows, row in enumerate(case.function(), 1):  # noqa: B007 - the last number counts
            emit(row)
        assert rows, "the case gives no row"
    except Exception as error:
        traceback.print_exc()
        emit(new_row(f"{type(error).__name__}: {' '.join(str(error).split())[:300]}", 1, "errors", at_most=0))
    sys.stderr.flush()
    os._exit(0)  # torch's threads would wait for ranks that do not exist


def _run_forked(case: Case, arch: str, output: TextIO) -> None:
    def emit(row: Row) -> None:
        print(json.dumps(row | {"work": f"sm_{arch} {case.name}: {row['work']}"}), file=output, flush=True)

    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="tokenmill-", ignore_cleanup_errors=True) as folder:
        process = multiprocessing.get_context("fork").Process(target=_run, args=(case, arch, folder, emit))
        process.start()
        assert process.pid is not None
        try:
            process.join(MAX_CASE_SECONDS)
            code = process.exitcode
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if code != 0:
        emit(new_row("hangs" if code is None else f"ends with code {code}", 1, "errors", at_most=0))
    print(f"    sm_{arch} {case.name}: {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)


def main(mode: str, archs: Sequence[str], words: Sequence[str], *, is_quick: bool) -> None:
    """Run the cases whose names contain any of the words; a quick run takes the architectures in turn."""
    exit_on_sigterm()
    output = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # what cases print is no row
    subjects = {word.partition("/")[0] for word in words} if all("/" in word for word in words) else set()
    for path in sorted(Path(__file__).parent.glob("cases_*.py")):
        if not subjects or path.stem.removeprefix("cases_") in subjects:
            importlib.import_module(f"tools.null_cuda.{path.stem}")
    chosen = [case for case in CASES if case.mode == mode and (case.is_quick or not is_quick)]
    if any(not words or any(word in case.name for word in words) for case in chosen):
        importlib.import_module("torch._dynamo")  # seconds, which every case would spend again
    for number, case in enumerate(chosen):
        if not words or any(word in case.name for word in words):
            for arch in [archs[number % len(archs)]] if is_quick else archs:
                _run_forked(case, arch, output)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
