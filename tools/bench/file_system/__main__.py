"""Trace the calls of all processes of a run to the shared file system, and scale them to 20,000 workers.

    python -m tools.bench.file_system lid.176.ftz                    # real SLURM; needs strace
    python -m tools.bench.file_system lid.176.ftz --sizes 2x2 2x4 2x8

Real workers extract pages with the blocks of `web`, on clusters of several sizes (nodes x workers). The costs
that depend on the whole job are traced at full size, against the written records of 157 nodes and 90,000
archives: `status`, the driver with its display, a pool that stands by, and one that leaves.

A call names a path, lists a folder or syncs a file, in the run's folder, the Python environment or the cache
of kernels. These do not count: calls on input and output files, the imports of `status`, and reads and writes
of open files, such as the lines of logs. A client's cache would absorb some of the rest. Rates are means: if
all shards end at one moment, the peak is higher.
"""

import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.bench.file_system.cluster import ClusterTrace, trace_cluster
from tools.bench.file_system.records import NUM_NODES, NUM_WORKERS, SHARD_SECONDS, FullTrace, trace_full_size
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import print_versions


def scale_start(traces: Sequence[ClusterTrace]) -> list[Row]:
    """Fit the calls until every worker has worked through its first shard."""
    sizes = [each.num_workers for each in traces]
    per_worker = statistics.linear_regression(sizes, [each.workers_start for each in traces]).slope
    per_pool = max(each.pools_start / each.num_nodes for each in traces)
    total = NUM_WORKERS * per_worker + NUM_NODES * per_pool + traces[-1].driver_start
    first, *_, last = (each.workers_start / each.num_workers for each in traces)
    return [
        new_row("start of a pool", per_pool, "calls", 0),
        new_row("start of a worker", per_worker, "calls", 1),
        new_row("start of a worker, largest size against smallest", last / first, "times", 2, at_most=1.2),
        new_row("20,000 workers: start", total, "calls", 0, at_most=2_000_000),
    ]


def scale_rates(largest: ClusterTrace, full: FullTrace) -> list[Row]:
    """Add up the calls a second in the middle of a job and at its end, where pools stand by and leave."""
    busy = (
        NUM_NODES * largest.pools_busy / largest.num_nodes
        + NUM_WORKERS * largest.workers_busy / largest.num_workers
    )
    shards = NUM_WORKERS / SHARD_SECONDS * largest.per_shard
    # No shard begins at the end, but this counts it all the same.
    total = busy + full.driver_rate + full.standby_rate + NUM_NODES * full.leaving / SHARD_SECONDS
    return [
        new_row("a shard, from its lease to its folded records", largest.per_shard, "calls", 1),
        new_row("a pool that leaves", full.leaving, "calls"),
        new_row("20,000 workers: pools and busy workers", busy, "calls/s", 0),
        new_row("20,000 workers: the driver with its display", full.driver_rate, "calls/s", 0),
        new_row("20,000 workers: pools that stand by", full.standby_rate, "calls/s", 0),
        new_row("20,000 workers: all that, and the pools that leave", total, "calls/s", 0),
        timed_row("20,000 workers: with shards of 15 minutes", total + shards, "calls/s", 0, at_most=1000),
    ]


def main() -> int:
    """Print each size, the table and the JSON line."""
    parser = new_parser(__doc__)
    parser.add_argument("model", type=Path, help="lid.176.ftz")
    parser.add_argument(
        "--sizes", nargs="+", default=["2x8", "4x16", "2x128"], help="ascending (%(default)s)"
    )
    parser.add_argument("--work", type=Path, help="a new folder in which runs and traces stay")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    traces = []
    with work_folder(options.work) as work:
        for size in options.sizes:
            num_nodes, per_node = map(int, size.split("x"))
            traces.append(trace_cluster(work / size, options.model.resolve(), num_nodes, per_node))
            print(traces[-1], flush=True)
        full = trace_full_size(work / "full")
    largest = traces[-1]
    num_reads = NUM_NODES * largest.plan_reads / largest.num_nodes + largest.driver_plan_reads
    rows = [*scale_start(traces), *scale_rates(largest, full)]
    rows.append(new_row("20,000 workers: plan read", num_reads * full.plan_bytes / 1e9, "GB", 2, at_most=5))
    rows.append(new_row("20,000 workers: one status", full.status, "calls", at_most=3000))
    return report("bench/file_system", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
