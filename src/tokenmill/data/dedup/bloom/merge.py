"""The job that runs between the two passes of a sparse Bloom filter.

Each shard holds one range of the filter's bits. It replays the bits that the first pass has listed, in
document order, and writes *answers*: for each listed bit, whether it was already set. The docstring of the
package ``bloom`` shows the whole scheme.
"""

from dataclasses import dataclass, field

import numpy as np

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.bloom import BloomConfig, declare_ports, with_size
from tokenmill.data.dedup.bloom.sparse import NUM_CELLS, SUFFIX, count_cell_words, write_answers
from tokenmill.data.dedup.bloom.whole import join_stored
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports, role
from tokenmill.run_folder.jobs.workload import workload


@dataclass(frozen=True, kw_only=True)
class BloomMergeConfig:
    """Settings of the merge of sparse filters."""

    bloom: BloomConfig = field(default_factory=BloomConfig)
    """The Bloom filter's unit and size."""
    earlier_input: str = ""  # not named `earlier`, so that this short key refers only to the second pass
    """Name of an input with the filters of earlier documents, which take precedence. Empty means none."""


@role("dedup_tables")
@ports(
    lambda config: declare_ports(config.bloom, needs=("filters", config.earlier_input), gives=("answers",))
)
@workload(lambda config: workloads.bloom_merge("filters", config.earlier_input))
def run_merge(config: BloomMergeConfig, task: Task) -> None:
    """For the shard's range of bits, record which bits of each sparse filter were already set.

    The job has a fixed number of shards (``mode: count``).

    Raises:
        ConfigError: the filters are not sparse, or are divided among the shards.
        FormatError: a filter is damaged, or was made with other settings.
    """
    where = f"job {task.job.name}"
    if task.job.sharding.mode == "pieces" and task.num_shards > 1:
        fix = f"--set jobs.{task.job.name}.sharding.mode=count"
        raise ConfigError(
            "every shard needs all sparse filters, but the sharding splits them among the shards",
            where=where,
            fix=fix,
        )
    filters = pieces_of(task, "filters")
    if not filters[0].name.endswith(SUFFIX):
        fix = "--set jobs.JOB_OF_RUN_FILL.config.sparse=true"
        raise ConfigError("the filters are not sparse", where=where, got=filters[0].url, fix=fix)
    bloom = with_size(config.bloom, task)
    # The filter is divided into ``NUM_CELLS`` ranges of equal size, the *cells*. This shard has those from
    # ``first`` to ``end``.
    cell_words = count_cell_words(bloom.num_bits)
    first = NUM_CELLS * task.shard.index // task.num_shards
    end = NUM_CELLS * (task.shard.index + 1) // task.num_shards
    # If the filter is sized for far more than this input, the shard's range is processed in several steps.
    max_bytes = workloads.find_bloom_range_bytes(sum(piece.num_bytes for piece in filters) / task.num_shards)
    cells_per_step = max(1, max_bytes // (8 * cell_words))
    for start in range(first, end, cells_per_step):
        cells = range(start, min(end, start + cells_per_step))
        bits = np.zeros(len(cells) * cell_words, np.uint64)
        earlier = pieces_of(task, config.earlier_input) if config.earlier_input else ()
        for piece in earlier:
            join_stored(piece.url, bloom, bits, cells)
        with task.output(f"answers/{start:05d}.answers") as output:
            write_answers(output, filters, bloom.sha256, bloom.num_bits, bits, cells)
