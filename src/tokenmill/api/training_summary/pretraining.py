"""Count the tokens and documents that a model has read in pretraining, for ``facts``.

The training runs' configs determine which samples they read, and so which windows of each token shard. A
*window* is the range of tokens in one sample. A *source* is one input of a data mixture, and a *stretch* is
the training steps that were made in one job folder. A *cut* records the documents that a removal took out of
a shard.

The work per document is done by the functions in ``steps``, and the results go into a ``ContentTally``.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.api.training_summary.attribution import Attribution, ShardFamily
from tokenmill.api.training_summary.datasets import DatasetFinder
from tokenmill.api.training_summary.removals import RemovalLog
from tokenmill.api.training_summary.samples import SourceReading
from tokenmill.api.training_summary.steps import (
    ROW_BYTES,
    count_domain_parts,
    run_count,
    run_domains,
    run_metadata,
    run_trace,
)
from tokenmill.api.training_summary.tally import ContentTally, InputCount
from tokenmill.errors import FormatError, InputError
from tokenmill.operations.passes.steps import StepItem, StepLoad, StepRunner
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.tokens.foreign import is_foreign
from tokenmill.tokens.shards import TokenShard, TokenSource, count_documents
from tokenmill.training.samples.corpus import list_pieces, open_input
from tokenmill.training.samples.cuts import DatedCut, find_cuts, list_data_times
from tokenmill.training.samples.former import as_read_at
from tokenmill.training.samples.history import Stretch
from tokenmill.training.samples.job_files import read_inputs
from tokenmill.training.samples.positions import build_mixture, find_block_size
from tokenmill.training.streams import IN_BLOCKS, ShardWindows, build_stream


@dataclass(kw_only=True)
class _ReadShard:
    """A token shard as it was when training read it, with each reading of it by a training run."""

    shard: TokenSource
    source: tuple[str, str]
    """The folder of a training job that has read the shard, and the source's name in that job's mixture."""
    cuts: Sequence[DatedCut]
    """The removals that have cut documents out of the shard since it was read."""
    family: ShardFamily
    readings: list[tuple[int, ShardWindows, InputCount]] = field(default_factory=list)
    """For each reading, the index of its ``SourceReading``, the shard's windows, and the count to add to."""

    def to_item(self) -> StepItem:
        """Return the shard as a work item for ``run_count``."""
        url = self.shard.url
        readings = [(reading_index, windows) for reading_index, windows, _ in self.readings]
        cuts = [vars(dated.cut) for dated in self.cuts]
        # The size of the work is estimated from the number of windows or documents, whichever is larger.
        num_rows = max(windows.end - windows.first for _, windows in readings)
        if not is_foreign(url):
            num_rows = max(num_rows, count_documents(self.shard))
        # Leave out the last field, ``is_chunked``, where it is unused, since the frozen code of a run that
        # has already started may lack it.
        stored_readings = [
            (reading_index, windows if windows.is_chunked else windows[:-1])
            for reading_index, windows in readings
        ]
        arguments = {"url": url, "source": self.source, "cuts": cuts, "readings": stored_readings}
        return StepItem(arguments, max(0, num_rows) * ROW_BYTES, [url])


class PretrainingCount:
    """Collects pretraining runs, and then counts what they read shard by shard.

    Counting by shard lets a token that two runs have read count as one distinct token.
    """

    def __init__(self, tally: ContentTally, finder: DatasetFinder, removals: RemovalLog) -> None:
        self._tally = tally
        self._finder = finder
        self._removals = removals
        # A shard's key is its URL and its number of later cuts, which tells its versions apart.
        self._shards: dict[tuple[str, int], _ReadShard] = {}
        self._readings: list[SourceReading] = []
        self._families: dict[str, ShardFamily] = {}
        self._writers: dict[str, JobFolder | None] = {}

    def add(self, stretch: Stretch, last_step: int) -> list[InputCount]:
        """Add one job folder's training steps up to ``last_step``, and return a count for each input.

        The counts get their tokens when ``count`` is called.
        """
        inputs = read_inputs(stretch.folder)
        if not stretch.is_certain(last_step):
            self._tally.note(
                f"The record of a rollback of the job {stretch.folder.job.name} is missing, so some of its "
                "steps may have read other documents than those counted."
            )
        counts: dict[str, InputCount] = {}
        for data_time, name, sample_ranges in list_sample_ranges(stretch, last_step):
            count = counts.setdefault(name, InputCount(name=name))
            families = {
                self._find_family(stretch.folder, name, piece.url) for piece in list_pieces(inputs, name)
            }
            job_urls = {url for family in families for url in family.list_jobs()}
            self._removals.add_route(job_urls, stretch.folder)
            try:
                self._add_source(stretch, inputs, data_time, sample_ranges, count)
            except (InputError, FormatError):
                self._add_source_without_shards(stretch, families, sum(map(len, sample_ranges)), count)
                self._removals.add_route(job_urls, stretch.folder, "token files are gone")
        return list(counts.values())

    def measure(self) -> list[StepLoad]:
        """Estimate the workload of each step, assuming that some document of every file was read."""
        shard_sizes = [
            (read_shard.family, read_shard.to_item().num_bytes) for read_shard in self._shards.values()
        ]
        files = {file for family in self._families.values() for file in family.list_files()}
        metadata_load = StepLoad.of(run_metadata, (file.piece.num_bytes for file in files))
        num_domain_parts = count_domain_parts(metadata_load.num_bytes) if files else 0
        return [
            StepLoad.of(run_count, (size for _, size in shard_sizes)),
            StepLoad.of(run_trace, (size for family, size in shard_sizes if family.is_merged)),
            metadata_load,
            StepLoad(run_domains, num_domain_parts, metadata_load.stored_bytes),
        ]

    def count(self, runner: StepRunner) -> None:
        """Add all documents that were read to the tally."""
        attribution = Attribution(self._tally, self._finder, runner)
        # As in ``to_item``, leave out the last field, here ``block_size``, where it is unused.
        readings = [reading if reading.block_size > 1 else reading[:-1] for reading in self._readings]
        items = [read_shard.to_item() for read_shard in self._shards.values()]
        results = runner.run(run_count, readings, items)
        for read_shard, result in zip(self._shards.values(), results, strict=True):
            for tokens, (_, _, count) in zip(result["tokens"], read_shard.readings, strict=True):
                count.tokens += tokens
            # ``removed`` is empty if nothing of the shard was read.
            for cut, sums in zip(read_shard.cuts, result["removed"], strict=False):
                self._add_removed(read_shard, cut, *sums)
            if "unknown" in result:
                self._tally.add_unknown(read_shard.family.dataset, "no_provenance", *result["unknown"])
            if "traced" in result:
                attribution.add(read_shard.family, result["traced"])
        attribution.finish()

    def _add_source(
        self,
        stretch: Stretch,
        inputs: Mapping[str, list[Piece]],
        data_time: float,
        sample_ranges: Sequence[range],
        count: InputCount,
    ) -> None:
        """Register the reading of one source of a mixture with each of the source's shards.

        Raises InputError or FormatError, before it adds anything, if a shard is gone or has changed.
        """
        source_name = count.name
        reading, shards = replay_source(stretch, inputs, source_name, data_time, sample_ranges)
        reading_index = len(self._readings)
        self._readings.append(reading)
        count.epochs = (count.epochs or 0.0) + sum(map(len, sample_ranges)) / reading.num_windows

        for shard, cuts, windows in shards:
            key = (resolve_links(shard.url), len(cuts))
            if key not in self._shards:
                family = self._find_family(stretch.folder, source_name, shard.url)
                if isinstance(shard, TokenShard):
                    family.shards.append(shard)
                self._shards[key] = _ReadShard(
                    shard=shard, source=(stretch.folder.url, source_name), cuts=cuts, family=family
                )
            self._shards[key].readings.append((reading_index, windows, count))

    def _find_family(self, folder: JobFolder, name: str, url: str) -> ShardFamily:
        """Return the group of shards to which the shard at ``url`` belongs.

        A group has the shards that one job wrote, or the shards of one input that no known job wrote.
        """
        name = name if name in folder.sources else name.partition("/")[0]
        shard_folder = url.rpartition("/")[0]
        if shard_folder not in self._writers:
            self._writers[shard_folder] = find_job(url, folder)
            # The shard is in a run folder, but the job that wrote it cannot be found. The shard's URL is
            # checked because the input may name the shard by a plain path.
            if self._writers[shard_folder] is None and find_run(url):
                self._finder.has_lost_runs = True
        writer = self._writers[shard_folder]
        key = writer.url if writer else f"{folder.url}:{name}"
        if key not in self._families:
            external_dataset = None if writer else self._finder.of_files(folder, name)
            self._families[key] = ShardFamily(writer, external_dataset, self._finder)
        return self._families[key]

    def _add_source_without_shards(
        self, stretch: Stretch, families: set[ShardFamily], num_samples: int, count: InputCount
    ) -> None:
        """Count the tokens of a source whose shards are gone, from its number of samples alone."""
        datasets = {family.dataset for family in families}
        tokens = num_samples * stretch.start.config["seq_len"]
        count.tokens += tokens
        dataset = datasets.pop() if len(datasets) == 1 else self._finder.unknown
        self._tally.add_unknown(dataset, "shards_gone", tokens, None, None)
        if stretch.start.config["packing"] == "best_fit":
            self._tally.note(
                f"The tokens of the input {count.name} of the job {stretch.folder.job.name} include padding, "
                "which cannot be subtracted without its token files."
            )

    def _add_removed(
        self, read_shard: _ReadShard, cut: DatedCut, tokens: int, distinct_tokens: int, num_documents: int
    ) -> None:
        """Count the tokens and documents that were read before a removal cut them out of a shard."""
        if not num_documents:
            return
        dataset = read_shard.family.dataset
        self._tally.add_unknown(dataset, "removed", tokens, distinct_tokens, num_documents)
        removal_count = self._removals.find(read_shard.shard.url, cut.time)
        removal_count.tokens += tokens
        removal_count.documents += num_documents
        if removal_count.domain:
            self._tally.domains[dataset.is_public][removal_count.domain] += tokens


def replay_source(
    stretch: Stretch,
    inputs: Mapping[str, list[Piece]],
    name: str,
    data_time: float,
    sample_ranges: Sequence[range],
) -> tuple[SourceReading, list[tuple[TokenSource, list[DatedCut], ShardWindows]]]:
    """Rebuild how a training job has read one source, given a result of ``list_sample_ranges``.

    Returns:
        The samples that were read, and each shard with its later removals and its windows.

    Raises:
        InputError, FormatError: a shard is gone or has changed.
    """
    config = stretch.start.config
    shards = open_input(stretch.folder, inputs, name)
    # Opening an external file at its recorded version fails if the file has changed. The files of a run
    # change only by removals.
    for piece in list_pieces(inputs, name):
        if piece.version and not find_run(piece.url):
            storage.open_input(piece.url, version=piece.version).close()

    # Rebuild the stream of windows that training saw, before any later removal.
    shards_as_read = as_read_at(shards, data_time)
    cuts_by_shard = find_cuts([shard.url for shard in shards], data_time)
    stream = build_stream(shards_as_read, config, in_blocks=bool(stretch.start.counters.get(IN_BLOCKS)))
    reading = SourceReading.of(len(stream), name, config["seed"], sample_ranges, find_block_size(config))
    windows = map(stream.describe_shard, range(len(shards)))
    return reading, list(zip(shards, cuts_by_shard, windows, strict=True))


def list_sample_ranges(stretch: Stretch, last_step: int) -> Iterator[tuple[float, str, list[range]]]:
    """Yield (data time, source name, sample ranges) for each source that one job folder has read.

    The data time says which version of the shards was read. A source has several data times if training
    continued after a removal. The samples are numbered through all epochs.
    """
    config = stretch.start.config
    mixture = build_mixture(config, stretch.start.counters)
    data_times = list_data_times(stretch.folder, stretch.start)
    # Each data time applies up to the step after which the next one takes over.
    end_steps = [*(step for step, _ in data_times[1:]), last_step]
    for (after_step, data_time), end_step in zip(data_times, end_steps, strict=True):
        steps = range(max(after_step, stretch.start.step) + 1, min(end_step, last_step) + 1)
        if not steps:
            continue
        first_sample = stretch.find_samples(steps[0]).start
        # For each range of the mixture's samples, count each source's samples before its start and its end.
        source_counts = [
            (mixture.counts(max(first_sample, samples.start)), mixture.counts(samples.stop))
            for samples in stretch.list_read_samples(steps[-1])
            if samples.stop > first_sample
        ]
        for name in config["mixture"]:
            sample_ranges = [range(at_start[name], at_end[name]) for at_start, at_end in source_counts]
            if any(sample_ranges):
                yield data_time, name, sample_ranges
