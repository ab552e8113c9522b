"""Count the examples that a fine-tuning job has read, and list the models that it has learned from.

``training_summary.facts`` calls this module for ``tokenmill training-summary``. How often each example was
read is not stored. It is computed by replaying the job's sampling order from its seed and batch options.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import Example, count_draws, count_whole_draws, max_tokens_of
from tokenmill.alignment.packed_batches import PackedBatches
from tokenmill.alignment.positions import BatchOrigin
from tokenmill.api.training_summary.datasets import DatasetFinder, SourceDataset
from tokenmill.api.training_summary.lineage import list_writers, name_model, name_served_model
from tokenmill.api.training_summary.removals import RemovalLog
from tokenmill.api.training_summary.tally import ContentTally, InputCount
from tokenmill.errors import InputError
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import read_starts
from tokenmill.training.samples.cuts import (
    find_first_attempt,
    has_accepted_cuts,
    list_lost_examples,
    list_trained_examples,
)
from tokenmill.training.samples.job_files import read_inputs

_METHODS = {
    "sft": "SFT",
    "dpo": "preference tuning",
    "reward_model": "reward modeling",
    "reinforcement": "reinforcement learning",
}
_TEACHING_INPUTS = {"teacher": "teacher", "reward_model": "reward model"}


def name_method(folder: JobFolder) -> str:
    """Return the name of a fine-tuning job's method, such as "SFT"."""
    if folder.job.config.get("method") == "distill":
        return "on-policy distillation"
    kind = folder.job.kind
    return _METHODS[kind.role] if kind.is_built_in_for(*_METHODS) else "custom fine-tuning"


def count_tuning(
    folder: JobFolder, last_step: int, tally: ContentTally, finder: DatasetFinder, removals: RemovalLog
) -> list[InputCount]:
    """Add the examples that a fine-tuning job read up to ``last_step`` to ``tally``, and return their count.

    The result is empty if the examples cannot be counted.
    """
    dataset = _find_dataset(folder, finder)
    job_name = folder.job.name
    job_urls = [url for url, step in dataset.steps.items() if step.port]
    doubt = "examples for fine-tuning do not record their documents"
    removals.add_route(job_urls, folder, doubt)
    removals.add_route(_list_example_jobs(folder), folder, doubt, of_examples=True)
    try:
        lengths = np.fromiter((length for *_, length in list_examples(folder)), np.int64)
    except InputError:
        lengths = np.zeros(0, np.int64)
    if reason := _explain_uncountable(folder, has_examples=len(lengths) > 0):
        tally.note(f"The tokens of the job {job_name} are not counted, since {reason}.")
        tally.add_unknown(dataset, "examples", 0, None, None)
        return []
    times_read = _count_times_read(folder, last_step, lengths)
    tokens = int(lengths @ times_read)
    was_read = times_read > 0
    tally.add_unknown(dataset, "examples", tokens, int(lengths[was_read].sum()), int(was_read.sum()))
    if is_on_policy(folder):
        tally.note(
            f"For the job {job_name}, each sampled prompt counts once. The answers that the model wrote to "
            "them, and the replies of tools and environments, are not stored and are not counted."
        )
    return [InputCount(name="examples", tokens=tokens, epochs=int(times_read.sum()) / len(lengths))]


def find_read_examples(
    folder: JobFolder, last_step: int, lengths: npt.NDArray[np.int64]
) -> npt.NDArray[np.bool_]:
    """Return whether a job has read each example up to ``last_step``, given the lengths of ``list_examples``.

    If the job's order cannot be replayed, all examples count as read.
    """
    if _explain_uncountable(folder, has_examples=len(lengths) > 0):
        return np.ones(len(lengths), bool)
    return _count_times_read(folder, last_step, lengths) > 0


def _explain_uncountable(folder: JobFolder, *, has_examples: bool) -> str | None:
    """Return the reason why a fine-tuning job's tokens cannot be counted, or None if they can."""
    if has_accepted_cuts(folder):
        return "it continued after some of its examples were removed"
    if not has_examples:
        return "its examples were released or deleted"
    if not folder.job.kind.is_built_in_for(*_METHODS):
        return "its method is custom code"
    return None


def is_on_policy(folder: JobFolder) -> bool:
    """Return whether a fine-tuning job learns from the model's own answers."""
    return "num_samples" in folder.job.config


def list_teachers(folder: JobFolder) -> Iterator[dict[str, str]]:
    """Yield the ``model`` and the ``role`` of each model whose outputs a job has learned from."""
    if is_on_policy(folder):
        yield {"model": "the model itself", "role": "writer of the answers"}
    inputs = read_inputs(folder)
    for name, role in _TEACHING_INPUTS.items():
        if inputs.get(name):
            yield {"model": name_model(folder, name), "role": role}
    for reward in folder.job.config.get("rewards") or ():
        if isinstance(reward, Mapping) and reward.get("kind") == "judge":
            yield {"model": name_served_model(reward["endpoint"]), "role": "judge"}


def _list_example_jobs(folder: JobFolder) -> Iterator[str]:
    """Yield the folders of the jobs that a job's examples went through."""
    if "examples" in folder.sources:
        for writer in list_writers(folder, "examples", read_inputs(folder).get("examples", ())):
            yield writer.url
            yield from _list_example_jobs(writer)


def list_examples(folder: JobFolder) -> Iterator[tuple[bool, str, int]]:
    """Yield for each training example of a job whether it still exists, its file and its number of tokens."""
    start_time = find_first_attempt(folder)
    # For a finished job, take its last attempt: one before a removal may have ended without a checkpoint.
    if has_manifest(folder.url):
        start_time = max((attempt.started for attempt in folder.read_first_ranks()), default=0.0)
    removed_examples = list_lost_examples(folder, start_time)
    for url in list_trained_examples(folder):
        with storage.open_input(url) as file:
            file.readline()  # skip the header
            listed = [(True, url, Example.parse(line).num_tokens) for line in file]
        # Put the removed examples back at their old positions, undoing the removals in reverse order.
        for examples in reversed(removed_examples.get(url, ())):
            for number, num_tokens in examples:
                listed.insert(number, (False, url, num_tokens))
        yield from listed


def _count_times_read(
    folder: JobFolder, last_step: int, lengths: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return how often each example was read, by replaying the job's sampling order."""
    config: Mapping[str, Any] = folder.job.config
    if config.get("drop_last_batch"):
        prompts_per_batch = config["batch_size"] // config["num_samples"]
        num_sampled = _count_drawn(folder, last_step, lengths)
        return count_whole_draws(len(lengths), num_sampled, config["seed"], prompts_per_batch)
    has_packing_options = config.get("batch_sequences") or config.get("last_batch_multiple")
    if has_packing_options and not config.get("batch_tokens"):
        return _replay_packed_batches(folder, last_step, lengths)
    return count_draws(len(lengths), _count_drawn(folder, last_step, lengths), config["seed"])


def _replay_packed_batches(
    folder: JobFolder, last_step: int, lengths: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return how often each example was read by a job that builds its batches with ``PackedBatches``."""
    config: Mapping[str, Any] = folder.job.config
    # Build only the options that packing needs. The whole config may name user classes that are missing here.
    names = config.keys() & {"batch_sequences", "packing_shuffle", "packing_parts", "last_batch_multiple"}
    packing_options = {name: config[name] for name in names}
    batch_size = OfflineConfig(batch_size=config["batch_size"]).chosen(len(lengths), hidden_size=1).batch_size
    options = OfflineConfig(batch_size=batch_size, seed=config["seed"], **packing_options)
    packed = PackedBatches(lengths, max_tokens_of(list_trained_examples(folder)), options)
    times_read = count_draws(len(lengths), packed.count_drawn(last_step)[-1], options.seed, packed.order)
    for step in range(1, last_step + 1):
        for example_index in packed.list_repeated(step):
            times_read[example_index] += 1
    return times_read


def _count_drawn(folder: JobFolder, last_step: int, lengths: npt.NDArray[np.int64]) -> int:
    """Return the total number of examples that a job has sampled up to ``last_step``."""
    config: Mapping[str, Any] = folder.job.config
    starts = read_starts(folder.url)
    origin = BatchOrigin.from_counters(starts[-1].counters if starts else {})
    num_batches = last_step
    if is_on_policy(folder):
        curves = CurveReader(folder).poll()
        rounds = curves.column("sampling_rounds")[curves.column("step") <= last_step]
        num_batches += int(np.nansum(rounds - 1))  # dynamic sampling takes extra batches
    return origin.count_drawn(config, num_batches, len(lengths), lengths.tolist)


def _find_dataset(folder: JobFolder, finder: DatasetFinder) -> SourceDataset:
    """Trace a job's examples back to the data set of their rows.

    The trace passes through the jobs that add reference scores or sampled answers.
    """
    generators: list[str] = []
    while True:
        writers = list_writers(folder, "examples", read_inputs(folder)["examples"])
        has_traceable_writer = len(writers) == 1 and bool(writers[0].sources.keys() & {"rows", "examples"})
        if not has_traceable_writer:
            return finder.of_input(folder, "examples", generators)
        folder = writers[0]
        if "rows" in folder.sources:
            return finder.of_input(folder, "rows", generators)
        if "max_new_tokens" in folder.job.config:  # this job sampled answers from its model
            generators.append(name_model(folder, "checkpoint"))
