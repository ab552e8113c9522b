"""Choose the sample of a recipe's inputs that a smoke test reads.

As in a pilot, a job reads evenly spaced pieces of its input (``Sharding.sample``). A piece may be a whole
compressed file or a large row group, so a job with a reader also stops after a few records of each piece.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.plan import sample
from tokenmill.run_folder.jobs.sizes import measured_input
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.input_files import InputFile

_BYTES_PER_RECORD = 8000
"""The assumed size of a record, which turns a number of records into a number of bytes."""
_MIN_FILES = 8
"""A sample with a limit on records spans this many files, since files that cannot be cut are its pieces."""


@dataclass(frozen=True, kw_only=True)
class InputSample:
    """The part of one recipe input that the jobs of a smoke test read."""

    total_bytes: int
    share: float = 1.0
    """The share of the input's bytes that the sample's pieces cover."""
    num_pieces: int = 0
    """Number of pieces. 0 means that the input is small, and is read whole."""
    max_piece_records: int = 0
    """Records that are read of each piece. 0 means all."""


def choose_samples(recipe: Recipe, configs: Mapping[str, Any], num_records: int) -> dict[str, InputSample]:
    """Return a sample of about ``num_records`` records for each input whose size determines a job's work.

    ``configs`` has the built config of each job, by the job's name.
    """
    readers: dict[str, list[Job]] = {}
    for job in recipe.jobs:
        name = job.inputs.get(measured_input(job), "")
        if recipe.inputs.get(name) and _reads_records(job, configs[job.name]):
            readers.setdefault(name, []).append(job)
    samples = {}
    for name, jobs in readers.items():
        source = source_of(recipe, name)
        files = input_files(source, name) if source else []
        can_limit = all(has_reader(configs[job.name]) for job in jobs)
        samples[name] = _choose_sample(files, num_records, can_limit=can_limit)
    return samples


def has_reader(config: object) -> bool:
    """Return whether a job reads its input by the options in its field ``reader``."""
    return isinstance(getattr(config, "reader", None), ReaderConfig)


def _reads_records(job: Job, config: object) -> bool:
    """Return whether a job can work on a part of its main input."""
    # An evaluation limits its items itself, and decontamination should know all of them.
    if job.kind.stage == "evaluation" or job.kind.role == "benchmark_index":
        return False
    is_cut = job.layout == "array" and job.sharding.mode == "pieces"
    return is_cut or has_reader(config)


def _choose_sample(files: Sequence[InputFile], num_records: int, *, can_limit: bool) -> InputSample:
    total_bytes = sum(file.num_bytes for file in files)
    wanted_bytes = num_records * _BYTES_PER_RECORD
    if total_bytes <= wanted_bytes:
        return InputSample(total_bytes=total_bytes)
    share = wanted_bytes / total_bytes
    if can_limit:
        share = min(1.0, max(share, _MIN_FILES / len(files)))
    num_pieces = sum(len(part) for part in sample(files, share))
    max_piece_records = math.ceil(num_records / num_pieces) if can_limit else 0
    return InputSample(
        total_bytes=total_bytes, share=share, num_pieces=num_pieces, max_piece_records=max_piece_records
    )


def apply_samples(job: Job, config: Any, samples: Mapping[str, InputSample]) -> tuple[Job, Any]:
    """Return a job and its config, changed to read only the samples of the recipe's inputs."""
    by_port = {port: samples[name] for port, name in job.inputs.items() if name in samples}
    shares = {port: found.share for port, found in by_port.items() if found.num_pieces}
    sharding = replace(job.sharding, sample=shares)
    main_sample = by_port.get(measured_input(job))
    if main_sample and not main_sample.num_pieces and sharding.mode == "pieces":
        # With two shards, the time-limit signal can come between them.
        sharding = replace(sharding, target_bytes=max(1, math.ceil(main_sample.total_bytes / 2)))
    if main_sample and main_sample.max_piece_records and has_reader(config):
        limit = min(filter(None, (config.reader.max_piece_records, main_sample.max_piece_records)))
        config = replace(config, reader=replace(config.reader, max_piece_records=limit))
    return replace(job, sharding=sharding), config
