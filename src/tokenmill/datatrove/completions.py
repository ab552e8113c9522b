"""Read datatrove's completion files, which decide which ranks still have to run.

A completion is an empty file in the executor's logging folder that marks one rank as done. ``script_run``
honours them exactly as datatrove does. It also stores ``tokenmill.json`` in that folder, with the digests of
the pipelines that may have produced the completions and of their input files, so as to refuse a change.
"""

import contextlib
import inspect
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.api.options import print_warning
from tokenmill.datatrove.ranks import list_ranks
from tokenmill.datatrove.read_files import ReadFiles
from tokenmill.errors import ConfigError, InputChangedError
from tokenmill.storage.fingerprints import FilesFingerprint

_FILE = "tokenmill.json"
_FORMAT = 1
_CHANGES = {
    "changed": "have changed",
    "unknown": "were written again or touched",
    "unlisted": "could not be listed on this machine, and may have changed",
}


class RankCompletions:
    """The completed and remaining ranks of a datatrove executor, read before its pipeline starts.

    ``digest`` is the hash of that pipeline. ``inputs`` has the files that it, or a pipeline on which it
    depends, reads.

    Attributes:
        remaining: the ranks that still have to run.

    Raises:
        ConfigError: the completions were made with a different number of tasks.
    """

    def __init__(self, executor: Any, digest: str, inputs: Mapping[str, ReadFiles]) -> None:
        self._folder = executor.logging_dir
        self._path = self._folder.resolve_paths("completions")
        self._digest = digest
        self._inputs = inputs
        self._recorded_inputs: dict[str, FilesFingerprint] = {}
        ranks = list_ranks(executor)
        self.remaining: list[int] = executor.get_incomplete_ranks(ranks)
        self._num_skipped = len(ranks) - len(self.remaining)
        self._recorded_digests: list[str] = []  # of the pipelines that may have completed ranks
        self._stock_difference = ""
        reuses_completions = executor.skip_completed and self._folder.list_files("completions")
        if not reuses_completions:
            return
        record = self._read_json(_FILE)
        self._recorded_digests = record.get("pipelines", [])
        self._recorded_inputs = {
            name: FilesFingerprint(*row) for name, row in record.get("inputs", {}).items()
        }
        earlier = self._read_json("executor.json")
        if "pipeline" in earlier and not self._recorded_digests:
            self._stock_difference = describe_difference(executor.pipeline, earlier["pipeline"])
        earlier_world_size = earlier.get("world_size", executor.world_size)
        if earlier_world_size != executor.world_size:
            raise ConfigError(
                "ranks were completed with a different number of tasks, so files would be skipped or read "
                "twice",
                where=self._path,
                expected=f"tasks={earlier_world_size}",
                got=f"tasks={executor.world_size}",
                fix=f"go back to tasks={earlier_world_size}, or delete this folder and the outputs",
            )

    def _read_json(self, name: str) -> dict[str, Any]:
        """Return a JSON file of the logging folder, or {} if the file is missing or invalid."""
        # Tolerate a half-written file, which a killed process or another machine may have left.
        with contextlib.suppress(FileNotFoundError, ValueError), self._folder.open(name, "rt") as file:
            return dict(json.load(file))
        return {}

    def describe(self) -> str:
        """Return a line that reports the skipped ranks, or "" if none is skipped."""
        if not self._num_skipped:
            return ""
        remark = "" if self._recorded_digests else " by datatrove, which records only the blocks' options"
        return f"skipped ranks: {self._num_skipped:,}, completed earlier{remark}"

    def check_pipeline(self, name: str, *, keeps_old: bool) -> None:
        """Raise InputChangedError if the skipped ranks were completed with another pipeline or other files.

        With ``keeps_old``, only print a warning.
        """
        what = self._describe_change(name) if self._num_skipped else ""
        if not what:
            return
        if not keeps_old:
            raise InputChangedError(
                what,
                where=self._path,
                fix="to run those ranks again, delete this folder and their outputs; to keep their results, "
                'add --keep-old-inputs, or give the executor tokenmill={"keep_old_inputs": True}',
            )
        print_warning(f"warning: {what}, and --keep-old-inputs keeps their results")

    def _describe_change(self, name: str) -> str:
        if self._stock_difference:
            return f"the pipeline of {name} has changed since ranks were completed: {self._stock_difference}"
        if any(digest != self._digest for digest in self._recorded_digests):
            return (
                f"the pipeline of {name}, or one that it depends on, has changed since ranks were completed"
            )
        for reader, recorded in self._recorded_inputs.items():
            state = self._inputs[reader].compare(recorded) if reader in self._inputs else "same"
            if state != "same":
                return f"the files in {reader} {_CHANGES[state]} since ranks of {name} were completed"
        return ""

    def record(self) -> None:
        """Add this pipeline and its inputs to ``tokenmill.json``, unless recorded ones did all the work."""
        if self._recorded_digests and not self.remaining:
            return
        digests = sorted({*self._recorded_digests, self._digest})
        inputs = {
            reader: self._recorded_inputs.get(reader) or files.take_fingerprint()
            for reader, files in self._inputs.items()
        }
        # Ignore write errors, since a finished folder may belong to a colleague. If there is work to do,
        # writing executor.json reports the error.
        with contextlib.suppress(OSError), self._folder.open(_FILE, "wt") as file:
            json.dump({"format": _FORMAT, "pipelines": digests, "inputs": inputs}, file)


# Comparing a pipeline with the ``executor.json`` that datatrove itself has written. That file has each
# block's attributes, but neither its class nor its code. Only the attributes that are arguments of a block
# and have plain values are compared, since the others may hold state or addresses.


def describe_difference(pipeline: Sequence[Any], recorded: Sequence[Any]) -> str:
    """Describe the first difference from the recorded steps, or return "" if none is found."""
    if len(pipeline) != len(recorded):
        return f"it had {len(recorded)} steps"
    for step, attributes in zip(pipeline, recorded, strict=True):
        if not isinstance(attributes, dict) or not hasattr(step, "run"):  # a function, or documents
            continue
        block = type(step).__name__
        parameters = {name for owner in type(step).__mro__ for name in _list_parameters(owner)}
        options = {name: value for name, value in vars(step).items() if name in parameters}
        # Another release of datatrove adds or removes options, but rarely does both.
        has_lost_attributes = any(name not in vars(step) and name[0] != "_" for name in attributes)
        if has_lost_attributes and options.keys() - attributes.keys():
            return f"it had another block in place of {block}"
        for name, value in options.items():
            if name in attributes and _is_plain(value) and attributes[name] != value:
                return f"{block} had another value of {name}"
    return ""


def _list_parameters(owner: type) -> list[str]:
    initialize = vars(owner).get("__init__")
    return list(inspect.signature(initialize).parameters) if inspect.isfunction(initialize) else []


def _is_plain(value: object) -> bool:
    """Return whether JSON gives a value back unchanged. A list may have got its order from a set."""
    if isinstance(value, list):
        return len(value) <= 1 and all(map(_is_plain, value))
    return value is None or type(value) in (bool, int, float, str)
