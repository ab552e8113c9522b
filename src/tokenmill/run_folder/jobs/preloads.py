"""Declares what a built-in entry loads only while it runs, so that a pool loads it once for all its workers.

A missing declaration costs time and calls to the file system, and never changes a result. The functions get
the job's options as plain values, since building the config would import a user's code.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.listing.input_files import InputFile
from tokenmill.run_folder.jobs.ports import Function

__all__: list[str] = []


@dataclass(frozen=True)
class Preloads:
    """A decorator for an entry."""

    modules: tuple[str, ...] = ()
    list_modules: Callable[[Mapping[str, Any]], Iterable[str]] = lambda config: ()
    """Returns the modules that depend on the options."""
    load_tables: Callable[[Mapping[str, Any]], None] = lambda config: None
    """Fills caches of this process; it must start no thread."""
    load_inputs: Callable[[Mapping[str, Any], Callable[[str], Sequence[InputFile]]], None] = lambda *_: None
    """The same, with a function that lists an input if it is on disk. A pool that serves several jobs calls
    it too, so it must replace what it has loaded for an earlier job."""
    load_stored: Callable[[Mapping[str, Any], str], None] = lambda config, run_url: None
    """Loads what only the run's files show to be needed; not for tasks with GPUs."""

    def __call__(self, function: Function) -> Function:
        """Attach the declaration to an entry."""
        function.__dict__["preloads"] = self
        return function
