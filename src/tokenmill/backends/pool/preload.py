"""Loads the code of a job before its workers are forked, and checks that a fork is still safe.

A user's own modules are never loaded here, since the workers would share the files, connections and random
generators that they make at import. A failure is left to the workers, which record it as that of an attempt.
"""

import atexit
import contextlib
import gc
import importlib.util
import logging
import os
import signal
import sys
import threading
import warnings
from collections.abc import Iterable, Iterator
from typing import NoReturn

from tokenmill import storage
from tokenmill.base import system
from tokenmill.base.deferred import defer_dataclass_methods
from tokenmill.base.environment import variables
from tokenmill.base.internals import has_internal
from tokenmill.config import values
from tokenmill.executors.frozen.modules import list_code_names
from tokenmill.listing.input_files import InputFile
from tokenmill.native import ahead
from tokenmill.native.cache import preload_kernels, start_numba
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run

__all__: list[str] = []

_OF_ALL_WORKERS = ("ctypes", "encodings.utf_8_sig", "encodings.utf_32_le", "encodings.cp437")
_SHARED_PACKAGES = frozenset(
    {"tokenmill", "numpy", "scipy", "pandas", "pyarrow", "sklearn", "numba", "lxml", "regex"}
    | {"torch", "safetensors", "tokenizers", "transformers"}
)
"""Libraries that are made to be forked. Any other may hold a generator or a connection from its import."""
_FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
"""Arrow's allocator has handlers for a fork, and works without its thread."""
_GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dxg")
_SMALL_ROLES = ("import", "examples", "evaluation_part", "analysis", "leaderboard")
"""Roles of jobs that have torch loaded, but run no model unless they read a checkpoint."""
_TRIAL_SECONDS = 300
_inherited_modules: set[str] = set()
"""The modules that a fork got from its parent, none of which is a user's."""
_log = logging.getLogger("tokenmill.worker")


def fork() -> int:
    """Return the id of a new child, and 0 in the child, which ends with this process."""
    parent = os.getpid()
    sys.stdout.flush()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)  # see the safe threads
        pid = os.fork()
    if not pid:
        system.end_with_parent(parent)
        _inherited_modules.update(sys.modules)
        system.set_process_name(os.path.basename(sys.executable))  # a pool and a server have their own
        # Python seeds its own generator anew after a fork, and these do not.
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed()
        if torch := sys.modules.get("torch"):
            torch.default_generator.seed()
    return pid


def exit_task(job: Job, code: int) -> NoReturn:
    """End a task's process after its exit handlers.

    To take all modules apart costs more than a small data job's work, since a fork must first copy their
    pages. Only custom code and models may rely on that, as for a file that is never closed.
    """
    uses_torch = "torch" in sys.modules and "torch" not in _inherited_modules  # spaCy imports it unasked
    is_data = choose_family(job, has_gpus=False) == "data" and not uses_torch
    if (
        not (is_data or _is_small(job))
        or _name_custom_packages(job)
        or not has_internal("atexit._run_exitfuncs")
    ):
        sys.exit(code)
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def _is_small(job: Job) -> bool:
    runs_no_model = "checkpoint" not in job.inputs and any(map(job.kind.is_built_in_for, _SMALL_ROLES))
    if not runs_no_model and not _is_plain_evaluation(job):
        return False
    # Only a full exit waits for a thread, such as that of a tracker.
    return all(thread.daemon or thread is threading.main_thread() for thread in threading.enumerate())


def _is_plain_evaluation(job: Job) -> bool:
    """Return whether a fork has evaluated on a CPU, and no model or grader has imported custom code."""
    if not job.kind.is_built_in_for("evaluation") or job.resources.gpus or job.layout == "gang":
        return False
    packages = {name.partition(".")[0] for name in sys.modules.keys() - _inherited_modules}
    return packages <= _SHARED_PACKAGES | sys.stdlib_module_names | _inherited_modules


def _name_custom_packages(job: Job) -> set[str]:
    """Return the packages that a job's entry and options may name, other than tokenmill."""
    return {name.partition(".")[0] for name in list_code_names(job)} - {"tokenmill"}


def find_fork_hazard() -> str:
    """Return what makes a fork of this process unsafe; empty if nothing does."""
    if any(path.startswith(_GPU_DEVICES) for path in system.list_open_paths()):
        return "the driver of a GPU"
    if _list_unsafe_threads():  # OpenBLAS ends its threads at a fork, and starts them again when needed
        if not (pid := fork()):
            os._exit(0)
        os.waitpid(pid, 0)
    names = _list_unsafe_threads()
    return f"the thread {names[0]}" if names else ""


def _list_unsafe_threads() -> list[str]:
    return [name for name in system.list_other_threads() if name not in _FORK_SAFE_THREADS]


def choose_family(job: Job, *, has_gpus: bool) -> str:
    """Return the jobs with which a job shares its imports, data or models; empty if nothing is preloaded."""
    if not job.kind.is_built_in:
        return ""
    if job.kind.stage in ("", "data", "tokens"):
        return "data"
    # A task gets its GPUs before torch is imported, and a check of the cluster times that import.
    return "" if has_gpus or job.kind.stage == "check" else "models"


def preload(job: Job, *, has_gpus: bool, with_tables: bool = False) -> None:
    """Load a built-in entry, what it declares by ``Preloads``, and the stored kernels of all that.

    Tables are only for a process that serves this one job, since they are never freed. That is a pool
    on a cluster, which also reads the kernels that are not listed for the job, to spare the file system.
    """
    family = choose_family(job, has_gpus=has_gpus)
    with _keeping_objects():
        _import_all(_OF_ALL_WORKERS)
        if not family:
            return
        defer_dataclass_methods()
        function, _ = values.load_entry(job.entry)
        declared = getattr(function, "preloads", Preloads())
        modules = [*declared.modules, *declared.list_modules(job.config)]
        _import_all(modules)
        needs = (job.entry, job.config)
        if family == "data" and ahead.is_listed(needs) and not with_tables:
            if ahead.signatures(ahead.name_sections(needs)):
                start_numba()
        elif family == "data" or "numba" in modules:  # most jobs of models call no kernel
            preload_kernels()
        if with_tables:
            declared.load_tables(job.config)


def preload_inputs(folder: JobFolder) -> None:
    """Load the kernels of a built-in data job, and the inputs that it declares, such as its tokenizer."""
    job = folder.job
    if choose_family(job, has_gpus=False) != "data":
        return

    def list_input(name: str) -> list[InputFile]:
        source = folder.sources.get(name)
        if source is None or not all(map(storage.is_local, [folder.url, *source.urls])):
            return []  # a store's client has threads
        return folder.list_input(name)

    with _keeping_objects():
        ahead.load_kernels(_list_shared_kernels(folder))
    with _keeping_objects(), contextlib.suppress(BaseException):  # a panic in Rust is no Exception
        function, _ = values.load_entry(job.entry)
        declared = getattr(function, "preloads", Preloads())
        declared.load_inputs(job.config, list_input)
        if not job.resources.gpus:
            declared.load_stored(job.config, folder.run_url)


def preload_torch() -> None:
    """Import what all jobs of models share."""
    with _keeping_objects():
        _import_all(["torch"])


def _list_shared_kernels(folder: JobFolder) -> list[str]:
    """Return a job's listed kernels that several tasks may call; a lone task loads only what it calls."""
    job = folder.job
    lines = ahead.signatures(ahead.name_sections((job.entry, job.config)))
    if not lines or job.layout == "gang" or not storage.is_local(folder.url) or folder.num_shards() != 1:
        return lines
    rows = read_run(folder.run_url)["recipe"]["jobs"]
    others = [(row["entry"], row["config"]) for row in rows if row["name"] != job.name]
    shared = ahead.signatures(set(ahead.name_sections(others)))
    return [line for line in lines if line in shared]


def preload_libraries(job: Job) -> None:
    """Import the well-known libraries that a job's custom code imports, as a trial in a child shows them."""
    named = _name_custom_packages(job) - {"__main__"}
    if not any(map(importlib.util.find_spec, named)):
        return
    reader, writer = os.pipe()
    if not (pid := fork()):
        try:
            signal.alarm(_TRIAL_SECONDS)
            with open(writer, "w", encoding="utf-8") as file:
                print(*_try_imports(job, named), file=file)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, encoding="utf-8") as file:
        names = file.readline().split()
    os.waitpid(pid, 0)
    with _keeping_objects():
        _import_all(names)
        preload_kernels()


def _try_imports(job: Job, named: set[str]) -> list[str]:
    """Import a job's code, and return those of the modules that came with it which workers can share."""
    before = (variables(), list(sys.path))
    known = set(sys.modules)
    _, config_type = values.load_entry(job.entry)
    values.build(config_type, job.config, where=job.name)
    if (variables(), sys.path) != before:
        _log.info("each worker imports the libraries of the custom code, since that sets variables for them")
        return []
    shared = (_SHARED_PACKAGES | sys.stdlib_module_names) - named
    return [name for name in list(sys.modules) if name not in known and name.partition(".")[0] in shared]


def _import_all(names: Iterable[str]) -> None:
    for name in names:
        with contextlib.suppress(ImportError):  # it is optional, or the worker reports it
            importlib.import_module(name)


@contextlib.contextmanager
def _keeping_objects() -> Iterator[None]:
    """Keep the garbage collector off what the block makes, which forks would else copy page by page."""
    gc.disable()
    with contextlib.suppress(Exception):
        yield
    gc.freeze()
    gc.enable()
