"""Count the epochs of each source of a pretraining job, including the runs that it continues.

The trainer adds these counts to its report. Two training jobs share a source if they read the same files,
whatever their mixtures call them. This module counts what job folders have recorded. ``planning.epochs`` adds
the jobs that have yet to run.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import open_writers
from tokenmill.training.samples.history import Stretch, read_stretches
from tokenmill.training.samples.job_files import read_inputs
from tokenmill.training.samples.positions import build_mixture
from tokenmill.training.samples.source_use import SourceKey, SourceUse, count_tokens, identify, report_sources


def report_epochs(task: Task, num_steps: int, sizes: Mapping[str, int]) -> None:
    """Add the table of sources and their epochs to the report of a finished training job.

    ``sizes`` gives the number of tokens in each source.
    """
    if not is_job(task.job_url):
        return
    folder = JobFolder(task.job_url)
    job_tokens: Counter[str] = Counter()  # read by this job, by the source's name
    all_tokens: Counter[SourceKey] = Counter()  # read by this job and those before it, by the source's files
    try:
        keys = _identify_sources(folder, list(sizes))
        for stretch, tokens, is_own in _walk(folder, num_steps):
            # Identify the job's own sources by their current files, which may have moved when it was resumed.
            all_tokens += _by_files(stretch, tokens, keys if is_own else {})
            if is_own:
                job_tokens.update(tokens)
    except (TokenmillError, OSError) as error:  # damaged records of another run must not fail this job
        task.log.warning("the report does not say how often each source was read: %s", error)
        return
    uses = {
        name: SourceUse(job_tokens[name], all_tokens[keys[name]] - job_tokens[name], size)
        for name, size in sizes.items()
    }
    report_sources(task, uses)


def count_recorded(files: Mapping[str, str]) -> Counter[SourceKey]:
    """Return the tokens of each source that a checkpoint was trained on.

    ``files`` maps the names of the checkpoint's files to their URLs.
    """
    return sum((_by_files(stretch, tokens, {}) for stretch, tokens, _ in _walk_checkpoint(files)), Counter())


_Reads = Iterator[tuple[Stretch, dict[str, int], bool]]
"""Triples of the steps made in one job folder, their tokens by source, and whether this job made them."""


def _walk(folder: JobFolder, last_step: float) -> _Reads:
    """Yield what a job has read up to ``last_step``, and then what its input checkpoint was trained on."""
    stretches = read_stretches(folder)
    for stretch in stretches:
        start = stretch.start
        mixture = build_mixture(start.config, start.counters)
        seq_len = start.config["seq_len"]
        end = int(min(last_step, stretch.last_step, start.config["num_steps"]))
        # A job that was given more steps or other ranks has several job folders.
        is_own = (stretch.folder.run_url, stretch.folder.job.name) == (folder.run_url, folder.job.name)
        yield stretch, count_tokens(mixture, stretch.list_read_samples(end), seq_len), is_own
        # The job folder before this stretch is gone, but the mixture's positions show what it had read.
        if stretch is stretches[-1] and start.step:
            positions = mixture.counts(stretch.find_samples(start.step + 1).start)
            yield stretch, {name: count * seq_len for name, count in positions.items()}, False
            return
    pieces = read_inputs(stretches[-1].folder if stretches else folder).get("checkpoint", ())
    yield from _walk_checkpoint({piece.name: piece.url for piece in pieces})


def _walk_checkpoint(files: Mapping[str, str]) -> _Reads:
    """Yield what the checkpoint with these files was trained on, as far as job folders record it."""
    index_urls = [url for name, url in files.items() if name.endswith(INDEX_NAME)]
    if not index_urls:
        return
    url = index_urls[-1]
    step = state_of(read_index(url)).step if storage.exists(url) else math.inf
    for writer in open_writers([url]):
        if is_job(writer.url):
            yield from ((stretch, tokens, False) for stretch, tokens, _ in _walk(writer, step))


def _by_files(
    stretch: Stretch, tokens: Mapping[str, int], known: Mapping[str, SourceKey]
) -> Counter[SourceKey]:
    """Convert token counts by source name to counts by the source's files.

    ``known`` has keys for some names, which take precedence over those of the stretch's own inputs.
    """
    total: Counter[SourceKey] = Counter()
    for name, key in _identify_sources(stretch.folder, list(tokens)).items():
        total[known.get(name, key)] += tokens[name]
    return total


def _identify_sources(folder: JobFolder, names: Sequence[str]) -> dict[str, SourceKey]:
    inputs = {key: {piece.name: piece.url for piece in pieces} for key, pieces in read_inputs(folder).items()}
    return {name: identify(name, inputs.get(name.partition("/")[0], {}), folder.url + name) for name in names}
