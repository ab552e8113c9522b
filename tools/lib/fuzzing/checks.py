"""The cases of a parser, and a child process that runs them, so that a crash or a hang is a result too.

A case is named ``input/SEED``, ``growth/SEED``, ``shape/NAME`` or ``memory/NAME``.
"""

import gc
import multiprocessing
import resource
import signal
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
from tools.lib.fuzzing.generators import Shape, Target, draw_input, draw_shape
from tools.lib.program import peak_bytes

from tokenmill.base import jit
from tokenmill.errors import TokenmillError

MAX_CPU_SECONDS = 30
MAX_GROWTH = 40
"""Ten times the input takes 10 times as long in linear time, and 100 times in quadratic time."""
_LINEAR_GROWTH = 14
_MIN_PASSING_SECONDS = 0.02
_MIN_FAILING_SECONDS = 0.3
_SMALL_SIZES = (500, 2000, 8000, 32_000, 128_000)
_NUM_CONFIRMATIONS = 2
_MAX_DOUBLING = 2.8
_MAX_ADDED_BYTES = 2 << 30


@jit.compiled_lean
def _read_item(values: Any, index: int) -> Any:
    return values[index]


@jit.compiled
def _read_beyond(values: Any) -> Any:
    return _read_item(values, len(values))


def are_bounds_checked() -> bool:
    """Return whether a kernel that is compiled and cached like tokenmill's notices a wrong index."""
    try:
        _read_beyond(np.zeros(8, np.uint8)[:4])
    except IndexError:
        return True
    return False


def check_input(target: Target, data: bytes) -> None:
    """Parse an input; raise whatever is no valid answer to it."""
    try:
        target.parse(data)
    except TokenmillError:
        if not target.may_refuse:
            raise


def check_growth(target: Target, shape: Shape) -> None:
    """Assert that ten times the input takes about ten times the CPU time.

    The input grows until the times are long enough to judge. A failure must be confirmed by further
    measurements, since even CPU time varies with the load.
    """
    # The first run may load kernels. The cost of the smallest input would hide the growth, so it is left out.
    fixed = min(_measure_seconds(target, shape(1)) for _ in range(2))

    def measure(size: int) -> float:
        return max(_measure_seconds(target, shape(size)) - fixed, fixed / 10)

    for size in _SMALL_SIZES:
        small = min(measure(size), measure(size))
        large = measure(10 * size)
        if large > _MIN_FAILING_SECONDS:
            confirmations = (_is_superlinear(measure, size) for _ in range(_NUM_CONFIRMATIONS))
            if large > MAX_GROWTH * small and all(confirmations):
                raise AssertionError(f"{small:.3f} s for {size} bytes, {large:.2f} s for ten times that")
            return
        if max(_MIN_PASSING_SECONDS, 2 * fixed) < large < _LINEAR_GROWTH * small:
            return


def _is_superlinear(measure: Callable[[int], float], size: int) -> bool:
    """Measure again, and at twice the large size: a slower path beyond some limit is still linear."""
    small, large, double = (measure(factor * size) for factor in (1, 10, 20))
    return large > MAX_GROWTH * small and double > _MAX_DOUBLING * large


def _measure_seconds(target: Target, data: bytes) -> float:
    gc.disable()  # a collection costs by all objects of the process
    try:
        started = time.process_time()
        check_input(target, data)
        return time.process_time() - started
    finally:
        gc.enable()


def input_of_case(target: Target, case: str, num_bytes: int = 20_000) -> bytes:
    """Return the input of a case, with a shape at some size."""
    kind, _, name = case.partition("/")
    if kind == "input":
        return draw_input(target, int(name))
    shape = target.shapes[name] if kind == "shape" else draw_shape(target, int(name))
    return shape(num_bytes)


def run_case(target: Target, case: str) -> None:
    """Run a case in this process, and raise its failure."""
    kind, _, name = case.partition("/")
    if kind == "input":
        check_input(target, input_of_case(target, case))
    elif kind == "memory":
        work, max_megabytes = target.memory[name]
        before = peak_bytes()
        work()
        megabytes = (peak_bytes() - before) / 1e6
        assert megabytes <= max_megabytes, f"{megabytes:.0f} MB instead of at most {max_megabytes}"
    else:
        check_growth(target, lambda num_bytes: input_of_case(target, case, num_bytes))


def find_failures(target: Target, cases: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each case that fails, with the reason."""
    context = multiprocessing.get_context("fork")
    done = 0
    while done < len(cases):
        receiver, sender = context.Pipe(duplex=False)
        child = context.Process(target=_serve, args=(target, cases[done:], sender), daemon=True)
        child.start()
        sender.close()
        for problem in _receive(receiver):
            if problem:
                yield cases[done], problem
            done += 1
        receiver.close()
        child.join()
        if child.exitcode == -signal.SIGPROF:
            yield cases[done], f"no answer within {MAX_CPU_SECONDS} CPU seconds"
        elif done < len(cases):
            yield cases[done], f"the process ended with status {child.exitcode}"
        done += 1


def _receive(receiver: Connection) -> Iterator[str]:
    while True:
        try:
            yield receiver.recv()
        except EOFError:
            return


def _serve(target: Target, cases: Sequence[str], sender: Connection) -> None:
    limit = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() + _MAX_ADDED_BYTES
    if resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    for case in cases:
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_SECONDS)  # without a handler it also ends native code
        problem = ""
        try:
            run_case(target, case)
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)
            last = ([frame for frame in frames if "/src/tokenmill/" in frame.filename] or frames)[-1]
            problem = (
                f"{type(error).__name__} at {Path(last.filename).name}:{last.lineno}: {str(error)!a:.160}"
            )
        signal.setitimer(signal.ITIMER_PROF, 0)
        sender.send(problem)
