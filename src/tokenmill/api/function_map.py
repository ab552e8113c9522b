"""The public function ``tokenmill.map``, which calls a Python function on many items in parallel.

This module checks the arguments and collects the results. ``api.mapping`` does the work, which it shares with
the command ``tokenmill map``.
"""

import functools
import inspect
import operator
import os
import reprlib
import shlex
import sys
from collections.abc import Callable, Iterable
from typing import Any

from tokenmill.api.arguments import (
    Overrides,
    PathLike,
    build_options,
    build_overrides,
    called_from_python,
    path_text,
)
from tokenmill.api.driving import RunMode
from tokenmill.api.map_changes import ChangeOptions
from tokenmill.api.mapping import MapOptions, MapRun, load_map, read_outcomes, start_map
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.objects.functions import name_function
from tokenmill.api.options import output_of_function
from tokenmill.api.running import DriverKeywords, build_placement
from tokenmill.errors import ConfigError, ItemError, JobError, MapError
from tokenmill.executors import task_process
from tokenmill.mapping.records import shorten_line
from tokenmill.recipes.flags.typed import read_keyword_flags
from tokenmill.run_folder.secrets.declared import build_redactor, run_redactor

_WHERE = "tokenmill.map"
_MAX_NAMED = 5
_MAX_VALUE_CHARACTERS = 80


class MapKeywords(DriverKeywords, total=False):
    """The options of ``map``, apart from the resource flags of sbatch."""

    dry_run: bool
    details: bool
    keep_old_inputs: bool
    use_new_inputs: bool
    overrides: Overrides
    version: str | int


def map(
    function: Callable[[Any], Any],
    items: Iterable[Any],
    run_dir: PathLike | None = None,
    *,
    batch_size: int | None = None,
    return_exceptions: bool = False,
    quiet: bool = False,
    **options: Any,
) -> list[Any]:
    """Call a function for each item, on this machine or a cluster, and return the results in order.

    Another call with the same function and folder runs only the items that are neither finished nor running.

    Args:
        function: any callable that takes one item. It may be defined in a module, a script or a notebook.
        items: any finite iterable. It is read to its end before the first item runs.
        run_dir: the folder of the run. The default is ``runs/map-DIGEST``, with the function's digest.
        batch_size: number of items in a shard. By default there are up to 256 shards, or the square root of
            the number of items if that is more. With ``ntasks`` there are 128, or four for each task.
        return_exceptions: return an ``ItemError`` for each failed item, instead of raising ``MapError``.
        quiet: show no progress.
        options: as for ``run``, such as ``site="mine", ntasks=500, mem="8G"``. With ``dry_run``, ``detach``
            or a ``controller``, the returned list is empty.
            ``overrides={"jobs.map.resources.hang_seconds": 60}`` fails an item that takes over a minute. With
            ``version=1``, the version and the function's name replace the digest of its code and variables,
            so results stay valid until you give another version. An item runs again if a file that it names
            has changed, unless ``keep_old_inputs`` is set. ``use_new_inputs`` also runs it in doubtful cases.

    Raises:
        ConfigError: an option is invalid, the function or an item cannot be pickled, or the function needs a
            random generator or a changed module variable of this process.
        InputChangedError: results of earlier calls may be out of date.
        MapError: items have failed or are not done. The error holds the other results.
    """
    _check_arguments(function, items, batch_size)
    mode = build_options(RunMode, options, _WHERE)
    placement = build_placement(options, _WHERE)
    notify_options = build_options(NotifyOptions, options, _WHERE)
    own_keywords = [*MapKeywords.__annotations__, "run_dir", "batch_size", "return_exceptions", "quiet"]
    map_options = MapOptions(
        label=name_function(function),
        batch_size=None if batch_size is None else operator.index(batch_size),
        flags=read_keyword_flags(
            {name: value for name, value in options.items() if name not in own_keywords}
        ),
        overrides=build_overrides(options.get("overrides")),
        own_flags=[f"--{name.replace('_', '-')}" for name in own_keywords],
        version=_read_version(options.get("version")),
        parts=_name_arguments(function),
        changes=ChangeOptions(keeps_old=mode.keep_old_inputs, uses_new=mode.use_new_inputs),
    )
    folder = _read_run_dir(run_dir, map_options.label)
    with called_from_python(_WHERE, trust_run=options.get("trust_run", False)):
        map_run = load_map(function, items, folder, placement, map_options)
        run_error = None
        try:
            start_map(map_run, mode, placement, notify_options, output_of_function(quiet=quiet))
            if mode.dry_run or mode.detach or mode.controller != "process":
                return []
        except JobError as error:
            run_error = error
        results = list(read_outcomes(map_run))
    failures = [result for result in results if isinstance(result, ItemError)]
    # ``return_exceptions`` covers only items that ran and failed. Items that never finished always raise.
    have_all_run = all(failure.has_run for failure in failures)
    if failures and not (return_exceptions and have_all_run):
        raise _build_error(map_run, results, failures) from (None if have_all_run else run_error)
    if run_error and not failures:
        raise run_error
    return results


def _check_arguments(function: object, items: object, batch_size: object) -> None:
    if not callable(function):
        raise ConfigError(
            "the first argument is not a function", where=f"{_WHERE}, function", got=reprlib.repr(function)
        )
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        wrapper = "asyncio.run" if inspect.iscoroutinefunction(function) else "list"
        fix = f"pass lambda item: {wrapper}({name_function(function)}(item))"
        raise ConfigError(
            "a coroutine or generator function cannot be mapped, since a call does not return its result",
            where=f"{_WHERE}, function",
            fix=fix,
        )
    if isinstance(items, str | bytes) or not (isinstance(items, Iterable) or hasattr(items, "__getitem__")):
        expected = "a list or another iterable, such as sorted(glob.glob(PATTERN))"
        raise ConfigError(
            "the second argument is not a collection of items",
            where=f"{_WHERE}, items",
            expected=expected,
            got=_format_value(items),
        )
    if batch_size is not None and not hasattr(batch_size, "__index__"):
        raise ConfigError(
            "the batch size is not a whole number",
            where=f"{_WHERE}, batch_size",
            got=reprlib.repr(batch_size),
        )


def _read_run_dir(run_dir: Any, label: str) -> str:
    """Return ``run_dir`` as a string, with a helpful error if it is a second list of items."""
    if isinstance(run_dir, Iterable) and not isinstance(run_dir, str | bytes | os.PathLike):
        raise ConfigError(
            "a map takes one list of items, and its third argument is the run folder",
            where=f"{_WHERE}, run_dir",
            got=reprlib.repr(run_dir),
            fix=f"tokenmill.map(lambda pair: {label if label.isidentifier() else 'f'}(*pair), zip(a, b))",
        )
    return "" if run_dir is None else path_text(run_dir, "run_dir")


def _read_version(version: object) -> str:
    if version == "" or not isinstance(version, str | int | None):
        expected = 'a non-empty string or a whole number, such as "v2"'
        raise ConfigError(
            "the version is not valid",
            where=f"{_WHERE}, version",
            expected=expected,
            got=reprlib.repr(version),
        )
    return "" if version is None else str(version)


def _name_arguments(function: object) -> dict[str, object]:
    """Return the arguments that ``functools.partial`` has bound, by the phrase that messages use for them."""
    arguments: dict[Any, object] = {}
    if isinstance(function, functools.partial):
        arguments = {**dict(enumerate(function.args, 1)), **function.keywords}
    return {f"the argument {name}": value for name, value in arguments.items()}


def _format_value(value: object, run_dir: str = "") -> str:
    """Return a short ``repr`` of a value for an error, without the secrets of the environment or the run."""
    # Leave strings whole until they are redacted, since half of a secret would not be recognized.
    formatter = reprlib.Repr()
    formatter.maxstring = sys.maxsize
    formatter.maxother = sys.maxsize
    text = formatter.repr(value)
    redactor = task_process.redactor() | run_redactor(run_dir) | build_redactor([text], {}, ())
    return shorten_line(redactor.text(text), _MAX_VALUE_CHARACTERS)


def _build_error(map_run: MapRun, results: list[Any], failures: list[ItemError]) -> MapError:
    failed = [failure for failure in failures if failure.has_run]
    what = f"{len(failed):,} of {len(results):,} items failed"
    if len(failed) < len(failures):
        what += f", and {len(failures) - len(failed):,} did not finish"
    lines = [
        f"item {failure.index} ({_format_value(map_run.items[failure.index], map_run.run_dir)}): "
        + shorten_line(failure.what)
        for failure in failed[:_MAX_NAMED]
    ]
    error = MapError(
        what,
        where=map_run.run_dir,
        got="\n       ".join(lines),
        fix="repeat the same call to run only these items again. The error's `results` holds the other "
        "results. For tracebacks, see its `failures` or "
        f"`tokenmill logs {shlex.quote(map_run.run_dir)} --failed`",
    )
    error.results = results
    error.failures = failures
    if failed and failed[0].traceback:
        error.add_note(f"\nitem {failed[0].index}:\n{failed[0].traceback.rstrip()}")
    return error
