"""Take the shard durations for a simulation from an earlier, real run.

A small run can so be used to predict a larger one.
"""

from dataclasses import replace

from tokenmill.errors import InputError
from tokenmill.operations.simulation.scenario import Durations, Scenario
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

_MAX_SAMPLES = 5000


def with_measured(scenario: Scenario, run_url: str) -> Scenario:
    """Return the scenario with a run's measured shard durations in place of the assumed ones.

    Jobs without a finished shard keep their assumed durations.

    Raises:
        InputError: the folder is not a run, or no shard in it is done.
    """
    workloads = dict(scenario.jobs)
    for name, folder in folders_of(run_url).items():
        durations = durations_of(folder)
        if durations.measured_seconds:
            workloads[name] = replace(scenario.work(name), durations=durations)
    if workloads == dict(scenario.jobs):
        raise InputError(
            "this run has no finished shard, so there are no measured durations to simulate with",
            where=run_url,
        )
    return replace(scenario, jobs=workloads)


def durations_of(folder: JobFolder) -> Durations:
    """Return the seconds and stored bytes of a job's finished shards, or of a sample if there are many."""
    done = sorted(folder.done())
    sample = done[:: max(1, len(done) // _MAX_SAMPLES)]
    plan = folder.plan() if done else ()
    shard_bytes = [
        sum(piece.end - piece.start for pieces in plan[shard].inputs.values() for piece in pieces)
        for shard in sample
    ]
    return Durations(
        measured_seconds=tuple(float(folder.committed(shard)["seconds"]) for shard in sample),
        measured_bytes=tuple(shard_bytes) if all(shard_bytes) else (),
    )
