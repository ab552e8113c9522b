"""The child process that calls the function. It imports little, since every crash starts another."""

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
import traceback
from collections.abc import Callable
from typing import Any, BinaryIO, NamedTuple

from tokenmill.base import system
from tokenmill.errors import ItemError
from tokenmill.mapping.records import Codec, ItemRecord, RecordKind, failure_record
from tokenmill.mapping.signals import SignalWatch
from tokenmill.mapping.submitit.items import ItemJobs

__all__: list[str] = []

_MAX_MESSAGE_CHARACTERS = 300


class ChildSetup(NamedTuple):
    """The first message to a child. Each later one is a pickled batch with the positions to work on."""

    function: bytes
    """The pickle of the function and the definitions."""
    working_dir: str
    module_folders: list[str]
    """The folders of the user's modules, which ``tokenmill resume`` does not have on its path."""
    run_url: str
    log_level: int | None = None
    """The level of the caller's root logger, if the caller has set up logging."""
    notice: int = 0
    """The signal that the function gets before the time limit; 0 for none."""


_setups: list[ChildSetup] = []


def current_run_url() -> str:
    """Return the folder of the run, for the function that is being mapped."""
    return _setups[-1].run_url


def list_stop_signals() -> set[int]:
    """Return the signals by which a stop may reach the function that is being mapped."""
    return {signal.SIGINT, signal.SIGTERM, *(setup.notice for setup in _setups if setup.notice)}


def serve(
    parent: int, requests_descriptor: int, answers_descriptor: int, stop_descriptor: int, notice: int
) -> None:
    """Answer batches until the worker closes the pipe."""
    system.end_with_parent(parent)
    faulthandler.enable()
    gc.freeze()  # the collections at exit then visit only the function's own objects
    watch = SignalWatch(stop_descriptor, notice)
    for descriptor in (requests_descriptor, answers_descriptor, stop_descriptor):
        os.set_inheritable(descriptor, False)
    with open(requests_descriptor, "rb") as requests, open(answers_descriptor, "wb") as answers:
        try:
            _answer(requests, answers, watch)
        except Exception as error:
            _send(answers, _describe(error, 0))


def _answer(requests: io.BufferedReader, answers: BinaryIO, watch: SignalWatch) -> None:
    function, codec = _load(pickle.load(requests))  # noqa: S301 - the run is trusted
    working_dir = os.open(".", getattr(os, "O_PATH", os.O_RDONLY))
    jobs = ItemJobs(function, codec, current_run_url(), list_stop_signals())
    while requests.peek(1):
        batch, positions, name = pickle.load(requests)  # noqa: S301 - the run is trusted
        items = codec.loads(batch)
        _send(answers, ItemRecord(RecordKind.LOADED))
        for position in positions:
            record = _call(jobs.enter(name, position), items[position], position, codec)
            os.fchdir(working_dir)  # or an item's folder would depend on the items before it in this task
            signals, should_end = watch.take()
            if signals:
                _send(answers, ItemRecord(RecordKind.SIGNALLED, position, bytes(signals)))
            _send(answers, record)
            if should_end:
                break
        _send(answers, ItemRecord(RecordKind.ENDED, data=b"%f %d" % (_cpu_seconds(), _peak_bytes())))


def _send(answers: BinaryIO, record: ItemRecord) -> None:
    answers.write(record.pack())
    answers.flush()  # or a crash of the next item would take this result with it


def _cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(used.ru_utime + used.ru_stime for used in usages)


def _peak_bytes() -> int:
    """Not the sum, since a child's figure may include the memory of the process that forked it."""
    return max(system.peak_rss_bytes(), system.max_rss_bytes(resource.RUSAGE_CHILDREN))


def _load(setup: ChildSetup) -> tuple[Callable[[Any], object], Codec]:
    _setups.append(setup)
    sys.path += [folder for folder in setup.module_folders if folder not in sys.path]
    try:
        os.chdir(setup.working_dir)
    except OSError as error:
        print(f"warning: relative paths begin at {os.getcwd()}: {error}", file=sys.stderr)
    function, definitions = pickle.loads(setup.function)  # noqa: S301 - the run is trusted
    if setup.log_level is not None:  # after the imports, whose own call of basicConfig comes first
        logging.basicConfig(level=setup.log_level)
    for value in definitions.values():
        if value.__module__ == "__main__":  # where pickle, and so multiprocessing, searches for it
            setattr(sys.modules["__main__"], value.__qualname__, value)
    return function, Codec(definitions)


def _call(function: Callable[[Any], object], item: object, position: int, codec: Codec) -> ItemRecord:
    pid = os.getpid()
    try:
        result = function(item)
    except BaseException as error:
        if os.getpid() != pid:  # a child that the function forked must not continue the batch
            with contextlib.suppress(AttributeError, TypeError):
                os._exit(error.code or 0)  # type: ignore[attr-defined]
            traceback.print_exc()
            os._exit(1)
        return _describe(error, position)
    try:
        return ItemRecord(RecordKind.RESULT, position, codec.dumps(result))
    except Exception as error:
        return _describe(error, position, "its result cannot be pickled: ")


def _describe(error: BaseException, position: int, prefix: str = "") -> ItemRecord:
    if isinstance(error, ItemError):
        return failure_record(position, error.what, error.traceback)
    frames = error.__traceback__.tb_next if error.__traceback__ else None
    described = traceback.TracebackException(type(error), error, frames)
    message = " ".join(f"{prefix}{type(error).__name__}: {described}".split()).removesuffix(":")
    return failure_record(position, message[:_MAX_MESSAGE_CHARACTERS], "".join(described.format()))
