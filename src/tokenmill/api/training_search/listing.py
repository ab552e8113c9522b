"""The job that lists the files which the stages of training have read, for ``search``.

Its output ``files/files.json`` has the ``gaps``, the ``readings`` of the pretraining sources, and the
``files``. A file has its ``url``, its size as ``num_tokens``, and what each stage has read of it:

    a token shard        source, cuts    readings: [stage, index into the readings, the shard's windows]
    a file of examples   job             readings: [stage, a bit for each example, in hexadecimal]
"""

import functools
import itertools
from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.api.training_summary.pretraining import list_sample_ranges, replay_source
from tokenmill.api.training_summary.samples import SourceReading
from tokenmill.api.training_summary.tuning import find_read_examples, list_examples
from tokenmill.errors import FormatError, InputError, TokenmillError
from tokenmill.evaluation.clean.records import DataGap, TrainingDataConfig, TrainingStage, dump_versioned
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.samples.corpus import list_pieces
from tokenmill.training.samples.cuts import list_trained_examples
from tokenmill.training.samples.history import read_stretches
from tokenmill.training.samples.job_files import read_inputs


@role("analysis")
@ports(lambda _: Ports(gives=("files",)))
def run(config: TrainingDataConfig, task: Task) -> None:
    """List the token shards and examples that models were trained on, and which parts of them were read."""
    listing = _Listing()
    for index, stage in enumerate(config.stages):
        if stage.after_step is None:
            listing.add_fine_tuning(index, stage)
        else:
            listing.add_pretraining(index, stage)
    values = {
        "files": list(listing.files.values()),
        "readings": listing.readings,
        "gaps": list(map(asdict, listing.gaps)),
    }
    with task.output("files/files.json") as file:
        file.write(dump_versioned(values))
    task.counters.add("files", len(listing.files))


def describe_failure(stage: int, data: str, urls: Iterable[str], error: TokenmillError) -> DataGap:
    """Return the gap of the ``data`` in the files ``urls``, which could not be read because of ``error``."""
    missing_file = next((url for url in urls if not storage.exists(url)), "")
    reason = "files are gone" if missing_file else error.what
    return DataGap(stage=stage, text=f"{data} ({reason})", missing_file=missing_file)


def describe_removal(stage: int, job: str) -> DataGap:
    """Return the gap of the data that ``tokenmill remove`` has taken out after a job had read it."""
    return DataGap(stage=stage, text=f"the data that was removed after {job} was trained on it")


class _Listing:
    """Collects the files of all stages, each file once."""

    def __init__(self) -> None:
        # A shard's key is its URL and its number of later removals, which identifies its version.
        self.files: dict[tuple[str, int], dict[str, Any]] = {}
        self.readings: list[SourceReading] = []
        self.gaps: list[DataGap] = []
        self._list_examples = functools.lru_cache(1)(lambda url: list(list_examples(JobFolder(url))))

    def add_pretraining(self, index: int, stage: TrainingStage) -> None:
        """Add the token shards of each source from which a stage has taken samples."""
        stretch = next(
            (
                stretch
                for stretch in read_stretches(JobFolder(stage.last_folder))
                if (stretch.folder.url, stretch.start.step) == (stage.folder, stage.after_step)
            ),
            None,
        )
        if stretch is None:
            text = f"the training data of {stage.name} (its job is gone)"
            self.gaps.append(DataGap(stage=index, text=text))
            return
        if not stretch.is_certain(stage.last_step):
            text = f"the data that {stage.name} has read after a rollback whose record is missing"
            self.gaps.append(DataGap(stage=index, text=text))
        inputs = read_inputs(stretch.folder)
        for data_time, name, sample_ranges in list_sample_ranges(stretch, stage.last_step):
            try:
                reading, shards = replay_source(stretch, inputs, name, data_time, sample_ranges)
            except (InputError, FormatError) as error:
                urls = (piece.url for piece in list_pieces(inputs, name))
                self.gaps.append(describe_failure(index, f"the input {name} of {stage.name}", urls, error))
                continue
            for shard, cuts, windows in shards:
                listed = {
                    "url": shard.url,
                    "num_tokens": shard.num_tokens,
                    "source": [stage.folder, name],
                    "cuts": [vars(dated.cut) for dated in cuts],
                    "readings": [],
                }
                file = self.files.setdefault((shard.url, len(cuts)), listed)
                file["readings"].append([index, len(self.readings), windows])
            self.readings.append(reading)

    def add_fine_tuning(self, index: int, stage: TrainingStage) -> None:
        """Add the files of a stage's training examples. Its validation examples are in other files."""
        folder = JobFolder(stage.folder)
        try:
            examples = self._list_examples(stage.folder)
        except (InputError, FormatError) as error:
            data = f"the examples of {stage.name}"
            self.gaps.append(describe_failure(index, data, list_trained_examples(folder), error))
            return
        if not examples:
            self.gaps.append(DataGap(stage=index, text=f"the examples of {stage.name} (none are stored)"))
            return
        exists = np.array([does_exist for does_exist, _, _ in examples])
        lengths = np.array([length for _, _, length in examples], np.int64)
        was_read = find_read_examples(folder, stage.last_step, lengths)
        if (was_read & ~exists).any():
            self.gaps.append(describe_removal(index, stage.name))
        for url, group in itertools.groupby(
            np.flatnonzero(exists).tolist(), lambda number: examples[number][1]
        ):
            numbers = list(group)
            listed = {
                "url": url,
                "num_tokens": int(lengths[numbers].sum()),
                "job": stage.folder,
                "readings": [],
            }
            bits = np.packbits(was_read[numbers]).tobytes().hex()
            self.files.setdefault((url, 0), listed)["readings"].append([index, bits])
