"""The child process in which a map's function is called.

``mapping.process`` starts the child, which runs ``serve``. The child reads a ``ChildSetup`` and then batches
of items from one pipe. It answers each batch on another pipe with ``ItemRecord`` objects: LOADED, then a
result or a failure for each item that it runs, then ENDED. If a signal arrived during an item, SIGNALLED
comes before that item's outcome. This module imports little, because a new child is started after every
crash.
"""

import atexit
import contextlib
import faulthandler
import gc
import io
import logging
import os
import pickle
import resource
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO, NamedTuple

from tokenmill.backends.pool.one_task import show_one_task
from tokenmill.base import system
from tokenmill.base.child_process import Parent
from tokenmill.base.environment import set_variables, variables
from tokenmill.errors import ItemError
from tokenmill.mapping.item_files import (
    FileVersion,
    FileWatch,
    FolderVersions,
    attach_versions,
    list_item_paths,
)
from tokenmill.mapping.opened_files import OpenedFiles
from tokenmill.mapping.records import Codec, ItemRecord, RecordKind, failure_record
from tokenmill.mapping.signals import SignalWatch
from tokenmill.mapping.submitit.items import ItemJobs


class ChildSetup(NamedTuple):
    """The first message to a child, with all that it needs to load the function.

    Each later message holds a pickled batch, and the positions of the items to run.
    """

    function: bytes
    """The pickle of the function, together with the definitions that ``Codec`` needs."""
    working_dir: str
    module_folders: list[str]
    """The folders of the user's modules, which are not on ``sys.path`` under ``tokenmill resume``."""
    run_url: str
    log_level: int | None = None
    """The level of the caller's root logger, if the caller has set up logging."""
    variables: Sequence[Sequence[str]] = ()
    """The names and values of the variables that the function reads, and that tasks do not inherit."""
    notice: int = 0
    """The signal that the function gets before the job's time limit, or 0 for none."""


# The setup that this child has received. The list is empty outside a child.
_setups: list[ChildSetup] = []


def current_run_url() -> str:
    """Return the run folder of the function that is being mapped, or "" outside a map."""
    return _setups[-1].run_url if _setups else ""


def list_stop_signals() -> set[int]:
    """Return the signals that may tell the function that is being mapped to stop."""
    return {signal.SIGINT, signal.SIGTERM, *(setup.notice for setup in _setups if setup.notice)}


def serve(parent_pid: int, stop_descriptor: int, notice: int) -> None:
    """Run the batches that the worker sends, until the worker closes the request pipe."""
    system.end_with_parent(parent_pid)
    faulthandler.enable()
    gc.freeze()  # so that the garbage collections at exit visit only the function's own objects
    watch = SignalWatch(stop_descriptor, notice)
    os.set_inheritable(stop_descriptor, False)
    parent = Parent()
    with parent.requests as requests, parent.answers as answers:
        try:
            _answer(requests, answers, watch)
        except Exception as error:
            _send(answers, _describe(error, 0))


def _answer(requests: io.BufferedReader, answers: BinaryIO, watch: SignalWatch) -> None:
    """Load the function, then call it for the items of each batch and send their outcomes."""
    setup: ChildSetup = pickle.load(requests)  # noqa: S301 - the run is trusted
    opened = OpenedFiles(setup.run_url, setup.working_dir)
    opened.start()  # the user's modules may read files when they are imported
    function, codec = _load(setup)
    if hasattr(type(function), "list_item_paths"):  # a ``ShellCommand``, whose program opens the files
        opened.stop()
    working_dir = os.open(".", getattr(os, "O_PATH", os.O_RDONLY))
    jobs = ItemJobs(function, codec, current_run_url(), list_stop_signals())
    folders = FolderVersions(current_run_url())
    while requests.peek(1):
        batch, positions, name = pickle.load(requests)  # noqa: S301 - the run is trusted
        items = codec.loads(batch)
        _send(answers, ItemRecord(RecordKind.LOADED))
        for position in positions:
            paths = list_item_paths(function, items[position])
            with opened.pause():
                files = FileWatch(paths, folders) if paths.own or paths.shared else None
            record = _call(jobs.enter(name, position), items[position], position, codec)
            # Undo any chdir, so that an item's working folder does not depend on the items before it.
            os.fchdir(working_dir)
            if record.kind == RecordKind.RESULT:
                record = record._replace(data=attach_versions(_list_versions(files, opened), record.data))
            signals, should_end = watch.take()
            if signals:
                _send(answers, ItemRecord(RecordKind.SIGNALLED, position, bytes(signals)))
            _send(answers, record)
            if should_end:
                break
        _send(answers, ItemRecord(RecordKind.ENDED, data=b"%f %d" % (_cpu_seconds(), _peak_bytes())))


def _list_versions(files: FileWatch | None, opened: OpenedFiles) -> list[FileVersion]:
    """Return the versions of the files that a finished item has named or opened."""
    with opened.pause():
        named = files.list_versions() if files else []
        return named + opened.take_versions(named)


def _send(answers: BinaryIO, record: ItemRecord) -> None:
    answers.write(record.pack())
    answers.flush()  # otherwise a crash in the next item would lose this result


def _cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _peak_bytes() -> int:
    """Return the peak memory of this process or of its largest child, whichever is higher.

    They are not added, because a child's figure may include the memory of the process that forked it.
    """
    return max(system.peak_rss_bytes(), system.max_rss_bytes(resource.RUSAGE_CHILDREN))


def _load(setup: ChildSetup) -> tuple[Callable[[Any], object], Codec]:
    """Restore the caller's module path and working folder, and unpickle the function."""
    _setups.append(setup)
    show_one_task()  # a pool has done so already, but the ranks of the executor `mpi` have not
    sys.path += [folder for folder in setup.module_folders if folder not in sys.path]
    inherited = variables()  # the site's setup may have set some, and knows the node better
    set_variables({name: value for name, value in setup.variables if name not in inherited})
    _enter_folder(setup.working_dir)
    function, definitions = pickle.loads(setup.function)  # noqa: S301 - the run is trusted
    # Set up logging after unpickling, so that a call of basicConfig in the user's modules takes precedence.
    if setup.log_level is not None:
        logging.basicConfig(level=setup.log_level)
    for value in definitions.values():
        if value.__module__ == "__main__":  # pickle, and so multiprocessing, looks for it in that module
            setattr(sys.modules["__main__"], value.__qualname__, value)
    return function, Codec(definitions)


def _enter_folder(path: str) -> None:
    """Enter the caller's working folder, or an empty and read-only folder if this node lacks that one.

    A function that uses a relative path then fails, and does not read or write a file of another folder.
    """
    try:
        os.chdir(path)
    except OSError as error:
        print(
            f"this node cannot enter the caller's working folder, so relative paths fail: {error}",
            file=sys.stderr,
        )
        empty = tempfile.TemporaryDirectory(prefix="no-working-folder-")
        atexit.register(empty.cleanup)
        os.chmod(empty.name, 0o500)
        os.chdir(empty.name)


def _call(function: Callable[[Any], object], item: object, position: int, codec: Codec) -> ItemRecord:
    """Call the function on one item, and return its pickled result or its failure."""
    pid = os.getpid()
    try:
        result = function(item)
    except BaseException as error:
        if os.getpid() != pid:  # a child that the function forked must not continue the batch
            with contextlib.suppress(AttributeError, TypeError):  # raised unless the error has an exit code
                os._exit(error.code or 0)  # type: ignore[attr-defined]
            traceback.print_exc()
            os._exit(1)
        return _describe(error, position)
    try:
        return ItemRecord(RecordKind.RESULT, position, codec.dumps(result))
    except Exception as error:
        return _describe(error, position, "the function's result cannot be pickled: ")


def _describe(error: BaseException, position: int, prefix: str = "") -> ItemRecord:
    """Turn an exception into a failure record, with a one-line message and the traceback."""
    if isinstance(error, ItemError):
        return failure_record(position, error.what, error.traceback)
    # Leave out the first frame, which is tokenmill's own.
    frames = error.__traceback__.tb_next if error.__traceback__ else None
    described = traceback.TracebackException(type(error), error, frames)
    message = " ".join(f"{prefix}{type(error).__name__}: {described}".split()).removesuffix(":")
    return failure_record(position, message, "".join(described.format()))
