"""Precompile the Numba kernels of a recipe in parallel while its first tasks start.

    jobs and blocks ──> sections of signatures.txt ──> kernels that are not on disk ──> a child for each core

Starting a run and ``tokenmill compile`` use this module. ``signatures.txt`` has a section for every entry and
kind of block of the shipped recipes, and for those of their options that choose other kernels. A section
lists the kernels that Python calls, in order::

    [gopher_quality variant=dclm]
    tokenmill.data.filters.gopher_quality.count_marks(readonly(uint8[::1]), uint8[::1])

``tools/kernel_signatures`` writes the file. A missing or needless line costs time and never changes a result.
"""

import atexit
import contextlib
import functools
import importlib.util
import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tokenmill.base import system
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.base.jit import claims
from tokenmill.base.jit.cache import is_stored, list_files
from tokenmill.base.jit.compiling import ForkingCache, start_child, wait_for_child
from tokenmill.base.jit.signature_lines import kernel_and_types
from tokenmill.errors import MissingExtraError

SIGNATURES = Path(__file__).with_name("signatures.txt")
GENERATING = "generating-on-cpu"
SCORING = "scoring-on-one-core"
NOT_CALLED = "not-called"
"""The section that lists, by name only, the kernels that no shipped recipe was seen to call."""
_CHOOSING_OPTIONS = (
    *("extractor", "only_html", "variant", "keep_structure", "keep_prose", "sparse", "index"),
    *("exact_words", "hash_bits"),
)
"""The options that make a job or a block call other kernels, the most important first."""
_MAX_CHILDREN = 8
"""The most child processes that compile at once. Each takes up to about 700 MB."""
_PROGRESS_SECONDS = 20


def compile_ahead(recipe: object, *, is_here: bool = True, wait: bool = False) -> None:
    """Start compiling a recipe's uncached kernels in the background, with a notice on stderr.

    Args:
        recipe: the recipe's jobs in order, each as a pair of entry and config, or the names of sections.
        is_here: whether the tasks run on this machine. If not, they compile what they need themselves.
        wait: return only when all kernels are compiled.
    """
    if not needs_compiling(recipe):
        return
    if not is_here:
        print(
            "the first tasks will compile kernels, once; `tokenmill compile` does it in advance",
            file=sys.stderr,
        )
        return
    command = python_command("-m", __name__, *dict.fromkeys(name_sections(recipe)))
    # a new session, so that Ctrl-C reaches only this process, which then terminates the child
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
    atexit.register(process.terminate)
    if wait:
        _relay(process)
        return
    threading.Thread(target=_relay, args=[process], name="compile-ahead", daemon=True).start()


def needs_compiling(recipe: object) -> bool:
    """Return whether some kernels of a recipe, given as for ``compile_ahead``, are not on disk."""
    lines = signatures(name_sections(recipe))
    if not lines or variable("NUMBA_DISABLE_JIT") == "1" or not importlib.util.find_spec("numba"):
        return False
    stored_kernels = {path.name.partition("-")[0] for path in list_files()}
    if any(_kernel_name(line) not in stored_kernels for line in lines):
        return True
    # Check the versions of the data kernels too. An exact check would import Numba for the types and the CPU,
    # and torch for the kernels of models.
    return not is_stored(_kernel_name(line) for line in lines if not _is_of_models(line))


def _kernel_name(line: str) -> str:
    """Return the dotted name of the kernel in a signature line."""
    return line.partition("(")[0]


def is_listed(recipe: object) -> bool:
    """Return whether ``signatures.txt`` has all entries and blocks of a recipe."""
    return all(_find_variants(name.partition(" ")[0]) for name in name_sections(recipe))


def load_kernels(lines: Iterable[str]) -> None:
    """Load the cached kernels of some signature lines, so that forks of this process inherit them.

    Nothing is compiled or waited for.
    """
    for kernel, types in import_kernels(lines).values():
        if types not in kernel.overloads and kernel._cache.read(types, kernel.targetctx):
            kernel.compile(types)


def name_sections(recipe: object) -> Iterator[str]:
    """Yield the names of the sections of ``signatures.txt`` that a recipe needs, in order.

    The file may lack a section for a user's combination of options.
    """
    match recipe:
        case (str(entry), Mapping() as config):
            yield _name_section(entry, config)
            blocks = config.get("blocks")
            if not isinstance(blocks, list | tuple):
                return
            for block in blocks:
                if isinstance(block, Mapping):
                    yield _name_section(str(block.get("kind")), {**config, **block})
            if config.get("language_first"):  # this option of a pipeline adds a block
                yield _name_section("page_language", config)
        case str() if recipe in sections() or _find_variants(recipe):
            yield recipe
        case [*parts]:
            yield from itertools.chain.from_iterable(map(name_sections, parts))
        case Mapping():
            yield from name_sections(list(recipe.values()))


def _name_section(head: str, options: Mapping[str, Any]) -> str:
    """Return a section's name: an entry or a kind of block, with the options that choose its kernels."""
    return " ".join([head, *(f"{name}={options[name]}" for name in _CHOOSING_OPTIONS if options.get(name))])


def _relay(process: subprocess.Popen[str]) -> None:
    """Print the child's output through this process, whose stderr may be a live progress display."""
    with process:
        for line in process.stdout or ():
            print(line, end="", file=sys.stderr, flush=True)


@functools.cache
def sections() -> dict[str, list[str]]:
    """Return the signature lines of each section of ``signatures.txt``, by the section's name."""
    by_section: dict[str, list[str]] = {}
    for line in SIGNATURES.read_text().splitlines():
        if line.startswith("["):
            kernels: list[str] = []
            by_section[line[1:-1]] = kernels
        elif line:
            kernels.append(line)
    by_section.pop(NOT_CALLED, None)
    return by_section


def signatures(names: Iterable[str]) -> list[str]:
    """Return the signature lines of the named sections, in order and without duplicates."""
    return list(dict.fromkeys(line for name in names for line in _find_kernels(name)))


def _find_variants(head: str) -> list[str]:
    """Return the names of all sections for an entry or a kind of block, whatever their options."""
    return [name for name in sections() if name.partition(" ")[0] == head]


def _find_kernels(name: str) -> list[str]:
    """Return a section's signature lines, or for an unknown section those that the closest ones share."""
    # Narrow the sections down by one option at a time, but skip an option on which none of them matches.
    closest = _find_variants(name.partition(" ")[0])
    for option in _CHOOSING_OPTIONS:
        wanted = _read_option(name, option)
        matching = [variant for variant in closest if _read_option(variant, option) == wanted]
        closest = matching or closest
    if not closest:
        return []
    line_lists = [sections()[variant] for variant in closest]
    return [line for line in line_lists[0] if all(line in lines for lines in line_lists)]


def _read_option(name: str, option: str) -> str:
    """Return the value of an option in a section's name, or "" if the name lacks the option."""
    return name.partition(f" {option}=")[2].partition(" ")[0]


def _is_of_models(line: str) -> bool:
    """Return whether a signature line is for a kernel that runs models, rather than one for data."""
    return line in sections()[GENERATING] or line in sections()[SCORING]


def main(names: Sequence[str]) -> None:
    """Compile the missing kernels of the named sections, or wait for another process that compiles them."""
    with contextlib.suppress(BrokenPipeError):  # the run has ended
        compile_kernels(signatures(names), functools.partial(print, flush=True))


def compile_kernels(lines: Sequence[str], report: Callable[[str], object]) -> int:
    """Compile and store the kernels of some signature lines, and return how many this process took on."""
    count = 0
    # Compile the data kernels first, so that they do not wait for the slow import of the model modules.
    for is_of_models, group in itertools.groupby(sorted(lines, key=_is_of_models), _is_of_models):
        kernels = import_kernels(group).values()
        claimed = [
            (kernel, types) for kernel, types in kernels if kernel._cache.claim(types, kernel.targetctx)
        ]
        if claimed:
            _compile_claimed(claimed, f"compiling kernels for {'models' if is_of_models else 'data'}", report)
        count += len(claimed)
        paths = [kernel._cache.locate(types, kernel.targetctx) for kernel, types in kernels]
        for path in paths:  # a child that failed has not released its claim
            claims.release(path)
        # Wait, or the later kernels would take the cores from another process that is compiling these.
        for path in paths:
            claims.wait_for_claim(path)
    return count


def _compile_claimed(taken: Sequence[tuple[Any, Any]], title: str, report: Callable[[str], object]) -> None:
    """Compile the claimed kernels in parallel, release each claim, and report the progress."""
    report(f"{title}, once for this machine: {len(taken)} to compile; later runs start faster")
    last_report_time = time.monotonic()
    first_kernel, _ = taken[0]
    first_kernel._cache.start_compiler(first_kernel.targetctx)
    calls = [functools.partial(kernel.compile, types) for kernel, types in taken]
    for num_done, index in enumerate(_call_all(calls), 1):
        kernel, types = taken[index]
        claims.release(kernel._cache.locate(types, kernel.targetctx))
        if num_done < len(taken) and time.monotonic() - last_report_time > _PROGRESS_SECONDS:
            report(f"{title}: {len(taken) - num_done} of {len(taken)} left")
            last_report_time = time.monotonic()


def import_kernels(lines: Iterable[str]) -> dict[str, tuple[Any, tuple[Any, ...]]]:
    """Import the kernel of each signature line, and return it with its argument types, by line.

    Kernels whose packages are missing, or that cannot be cached, are left out.
    """
    found = {}
    for line in lines:
        with contextlib.suppress(ModuleNotFoundError, MissingExtraError):
            kernel, types = kernel_and_types(line)
            if isinstance(getattr(kernel, "_cache", None), ForkingCache):
                found[line] = kernel, types
    return found


def _call_all(calls: Sequence[Callable[[], object]]) -> Iterator[int]:
    """Run the calls in order in forked children, one per core, and yield the index of each finished call.

    A child makes many calls, since kernels share callees and Numba helpers, which it then compiles only once.
    """
    if not system.CAN_FORK:
        for index, call in enumerate(calls):
            call()
            yield index
        return
    # One pipe is the work queue, with two bytes for each index. Children report finished calls on the other.
    queue_reader, queue_writer = os.pipe()
    os.write(queue_writer, b"".join(index.to_bytes(2) for index in range(len(calls))))
    os.close(queue_writer)
    done_reader, done_writer = os.pipe()

    def work() -> None:
        os.close(done_reader)  # so that the next write fails once the parent has ended
        while index := os.read(queue_reader, 2):
            calls[int.from_bytes(index)]()
            os.write(done_writer, index)

    children = [start_child(work) for _ in range(min(system.count_cores(), _MAX_CHILDREN, len(calls)))]
    os.close(queue_reader)
    os.close(done_writer)
    with open(done_reader, "rb", buffering=0) as file:
        yield from map(int.from_bytes, iter(lambda: file.read(2), b""))
    for child in children:
        wait_for_child(child)


if __name__ == "__main__":
    main(sys.argv[1:])
