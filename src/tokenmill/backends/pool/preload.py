"""Preload a job's code before its workers are forked, and check that forking is still safe.

Pools and fork servers call this module, so that modules, Numba kernels and inputs are loaded once and then
shared by all workers.

A user's own modules are never loaded here, because the workers would then share the files, connections and
random generators that those modules create at import. Errors during preloading are ignored: each worker meets
the error again and records it as a failed attempt.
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
from tokenmill.base.environment import variables
from tokenmill.base.internals import has_internal
from tokenmill.base.jit import ahead
from tokenmill.base.jit.cache import preload_kernels, start_numba
from tokenmill.config import values
from tokenmill.executors.frozen.modules import list_code_names
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.reading import read_run

_COMMON_MODULES = ("ctypes", "encodings.utf_8_sig", "encodings.utf_32_le", "encodings.cp437")
"""Modules that are preloaded for every job."""
_SHARED_PACKAGES = frozenset(
    {"tokenmill", "numpy", "scipy", "pandas", "pyarrow", "sklearn", "numba", "lxml", "regex"}
    | {"torch", "safetensors", "tokenizers", "transformers"}
)
"""Libraries that are safe to import before a fork.

Other libraries may create a random generator or a connection at import.
"""
_FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
"""Threads that do not make a fork unsafe. Arrow's allocator handles forks and works without its thread."""
_GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dxg")
_SMALL_ROLES = ("import", "examples", "evaluation_part", "score_merge", "analysis", "leaderboard")
"""Roles of jobs that have torch loaded, but run no model unless they read a checkpoint."""
_TRIAL_SECONDS = 300
_inherited_modules: set[str] = set()
"""Names of the modules that this process inherited through a fork. None of them is user code."""
_log = logging.getLogger("tokenmill.worker")


def fork() -> int:
    """Fork, and return the child's PID in the parent and 0 in the child.

    The child dies with its parent, and gets new NumPy and torch seeds.
    """
    parent = os.getpid()
    sys.stdout.flush()
    with warnings.catch_warnings():
        # Forking is safe despite the threads in _FORK_SAFE_THREADS.
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)
        pid = os.fork()
    if not pid:
        system.end_with_parent(parent)
        _inherited_modules.update(sys.modules)
        system.set_process_name(os.path.basename(sys.executable))  # drop the pool's or server's name
        # Python reseeds its own generator after a fork, but NumPy and torch do not.
        if numpy_random := sys.modules.get("numpy.random"):
            numpy_random.seed()
        if torch := sys.modules.get("torch"):
            torch.default_generator.seed()
    return pid


def exit_task(job: Job, code: int) -> NoReturn:
    """Exit a task's process, skipping the interpreter's teardown where that is safe.

    Exit handlers run either way. Tearing down all modules can take longer than a small data job itself,
    because a fork must first copy their pages. Custom code and jobs that run models get a full exit, since
    they may rely on it, for example to flush a file that was never closed.
    """
    # An inherited torch does not count, because spaCy imports it even if the job does not use it.
    uses_torch = "torch" in sys.modules and "torch" not in _inherited_modules
    is_data_job = choose_family(job, has_gpus=False) == "data" and not uses_torch
    may_skip_teardown = (is_data_job or _is_small(job)) and not _name_custom_packages(job)
    if not may_skip_teardown or not has_internal("atexit._run_exitfuncs"):
        sys.exit(code)
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def _is_small(job: Job) -> bool:
    """Return whether a job that is not a data job can also skip the interpreter's teardown."""
    runs_no_model = "checkpoint" not in job.inputs and any(map(job.kind.is_built_in_for, _SMALL_ROLES))
    if not runs_no_model and not _is_plain_evaluation(job):
        return False
    # Only a full exit waits for non-daemon threads, such as that of an experiment tracker.
    return all(thread.daemon or thread is threading.main_thread() for thread in threading.enumerate())


def _is_plain_evaluation(job: Job) -> bool:
    """Return whether the job is a built-in CPU evaluation that has imported no custom code."""
    if not job.kind.is_built_in_for("evaluation") or job.resources.gpus or job.layout == "gang":
        return False
    packages = {name.partition(".")[0] for name in sys.modules.keys() - _inherited_modules}
    return packages <= _SHARED_PACKAGES | sys.stdlib_module_names | _inherited_modules


def _name_custom_packages(job: Job) -> set[str]:
    """Return the top-level packages other than tokenmill that a job's entry and options may refer to."""
    return {name.partition(".")[0] for name in list_code_names(job)} - {"tokenmill"}


def find_fork_hazard() -> str:
    """Describe why forking this process is unsafe, or return an empty string if it is safe."""
    if any(path.startswith(_GPU_DEVICES) for path in system.list_open_paths()):
        return "a GPU driver"
    if _list_unsafe_threads():
        # Do a trial fork: OpenBLAS ends its threads at a fork, and restarts them only when needed.
        if not (pid := fork()):
            os._exit(0)
        os.waitpid(pid, 0)
    names = _list_unsafe_threads()
    return f"the thread {names[0]}" if names else ""


def _list_unsafe_threads() -> list[str]:
    return [name for name in system.list_other_threads() if name not in _FORK_SAFE_THREADS]


def choose_family(job: Job, *, has_gpus: bool) -> str:
    """Return the group of jobs whose imports this job can share: ``data`` or ``models``.

    Returns an empty string if the job's code must not be preloaded.
    """
    if not job.kind.is_built_in:
        return ""
    if job.kind.stage in ("", "data", "tokens"):
        return "data"
    # A task must get its GPUs before torch is imported, and a cluster check measures that import's time.
    return "" if has_gpus or job.kind.stage == "check" else "models"


def preload(job: Job, *, has_gpus: bool, with_tables: bool = False) -> None:
    """Import a built-in job's entry, the modules in its ``Preloads``, and their cached kernels.

    Args:
        job: the job whose code to load.
        has_gpus: whether the job's tasks use GPUs.
        with_tables: also call the entry's ``load_tables``. The tables are never freed, so this is only
            for a process that serves a single job: a pool on a cluster. Such a pool also loads kernels
            that are not listed for the job, so that its workers need not read them from the file system.
    """
    family = choose_family(job, has_gpus=has_gpus)
    with _freezing_objects():
        _import_all(_COMMON_MODULES)
        if not family:
            return
        function, _ = values.load_entry(job.entry)
        declared = getattr(function, "preloads", Preloads())
        modules = [*declared.modules, *declared.list_modules(job.config)]
        _import_all(modules)
        # If the job's kernels are listed, only Numba is started here. ``preload_inputs`` loads kernels later.
        entry_and_config = (job.entry, job.config)
        if family == "data" and ahead.is_listed(entry_and_config) and not with_tables:
            if ahead.signatures(ahead.name_sections(entry_and_config)):
                start_numba()
        elif family == "data" or "numba" in modules:  # most model jobs call no Numba kernel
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
            return []  # an object store's client starts threads, which make forking unsafe
        return folder.list_input(name)

    with _freezing_objects():
        ahead.load_kernels(_list_shared_kernels(folder))
    with _freezing_objects(), contextlib.suppress(BaseException):  # a panic in Rust is no Exception
        function, _ = values.load_entry(job.entry)
        declared = getattr(function, "preloads", Preloads())
        declared.load_inputs(job.config, list_input)
        if not job.resources.gpus:
            declared.load_stored(job.config, folder.run_url)


def preload_torch() -> None:
    """Import torch, which all model jobs need."""
    with _freezing_objects():
        _import_all(["torch"])


def _list_shared_kernels(folder: JobFolder) -> list[str]:
    """Return the signatures of the job's Numba kernels that are worth preloading.

    For an array job with a single local shard, these are only the kernels that other jobs of the run list
    too. Its one task loads the other kernels on demand.
    """
    job = folder.job
    signatures = ahead.signatures(ahead.name_sections((job.entry, job.config)))
    if not signatures or job.layout == "gang" or not storage.is_local(folder.url) or folder.num_shards() != 1:
        return signatures
    recorded_jobs = read_run(folder.run_url)["recipe"]["jobs"]
    other_jobs = [(row["entry"], row["config"]) for row in recorded_jobs if row["name"] != job.name]
    other_signatures = ahead.signatures(set(ahead.name_sections(other_jobs)))
    return [signature for signature in signatures if signature in other_signatures]


def preload_libraries(job: Job) -> None:
    """Import the fork-safe libraries that a job's custom code uses, but not the custom code itself.

    A child process imports the custom code on trial and reports which libraries that loaded.
    """
    custom_packages = _name_custom_packages(job) - {"__main__"}
    if not any(map(importlib.util.find_spec, custom_packages)):
        return
    reader, writer = os.pipe()
    if not (pid := fork()):
        try:
            signal.alarm(_TRIAL_SECONDS)
            with open(writer, "w", encoding="utf-8") as file:
                print(*_try_imports(job, custom_packages), file=file)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, encoding="utf-8") as file:
        names = file.readline().split()
    os.waitpid(pid, 0)
    with _freezing_objects():
        _import_all(names)
        preload_kernels()


def _try_imports(job: Job, custom_packages: set[str]) -> list[str]:
    """Import a job's code, and return the newly imported modules that workers can safely share.

    Returns an empty list if the code changes environment variables or ``sys.path``.
    """
    environment_before = (variables(), list(sys.path))
    modules_before = set(sys.modules)
    _, config_type = values.load_entry(job.entry)
    values.build(config_type, job.config, where=job.name)
    if (variables(), sys.path) != environment_before:
        _log.info("libraries are not preloaded, because the custom code changes the environment or sys.path")
        return []
    shareable_packages = (_SHARED_PACKAGES | sys.stdlib_module_names) - custom_packages
    return [
        name
        for name in list(sys.modules)
        if name not in modules_before and name.partition(".")[0] in shareable_packages
    ]


def _import_all(names: Iterable[str]) -> None:
    for name in names:
        with contextlib.suppress(ImportError):  # the module is optional, or the worker reports the error
            importlib.import_module(name)


@contextlib.contextmanager
def _freezing_objects() -> Iterator[None]:
    """Exclude the objects created in the block from garbage collection, and ignore its exceptions.

    A collection in a forked child would touch these objects, and so copy their memory pages.
    """
    gc.disable()
    with contextlib.suppress(Exception):
        yield
    gc.freeze()
    gc.enable()
