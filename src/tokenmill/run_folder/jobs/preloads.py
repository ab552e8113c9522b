"""Let a built-in entry function declare what it loads lazily, so that a worker pool can preload it.

The pool then loads these modules and tables once for all its workers (see ``backends.pool.preload``). A
missing declaration costs time and file system calls, but never changes a result. The callbacks get the job's
options as plain values, since building the config would import a user's code.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.run_folder.jobs.ports import Function
from tokenmill.run_folder.listing.input_files import InputFile


@dataclass(frozen=True)
class Preloads:
    """A decorator that lists the modules and data which a pool should load for an entry function."""

    modules: tuple[str, ...] = ()
    list_modules: Callable[[Mapping[str, Any]], Iterable[str]] = lambda config: ()
    """Returns further modules to import, depending on the job's options."""
    load_tables: Callable[[Mapping[str, Any]], None] = lambda config: None
    """Fills caches in the pool's process. It must not start a thread."""
    load_inputs: Callable[[Mapping[str, Any], Callable[[str], Sequence[InputFile]]], None] = lambda *_: None
    """Fills caches from the job's inputs. Its second argument lists an input's files if they are on disk.

    A pool that serves several jobs calls it too, so it must replace what it has loaded for an earlier job.
    """
    load_stored: Callable[[Mapping[str, Any], str], None] = lambda config, run_url: None
    """Fills caches with data that depends on the run's files. It is not called for tasks with GPUs."""

    def __call__(self, function: Function) -> Function:
        """Attach the declaration to an entry."""
        function.__dict__["preloads"] = self
        return function
