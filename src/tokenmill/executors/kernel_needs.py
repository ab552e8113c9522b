"""List the Numba kernels that jobs need, and show a progress message while a task compiles.

``tokenmill compile`` and the preparation of a run use ``list_kernel_needs`` to compile kernels ahead of time.
``executors.attempt`` uses ``report_compiling`` for kernels that a task still has to compile itself.
"""

import contextlib
from collections.abc import Iterable, Iterator

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.job import Job, Task

COMPILING_MESSAGE = "compiling kernels, once for this machine"
_SECTION_BY_ROLE = {
    **dict.fromkeys(
        ("generation", "batch_generation", "server", "sampler", "reinforcement", "pairs", "comparison"),
        "generating-on-cpu",
    ),
    **dict.fromkeys(("sft", "dpo"), "generating-on-cpu"),  # these generate answers for their final report
    "evaluation": "scoring-on-one-core",
}
"""For each job role that runs a model, the section of ``base/jit/signatures.txt`` with its kernels."""


def list_kernel_needs(jobs: Iterable[Job]) -> list[object]:
    """Return the values from which ``jit.ahead`` selects the kernels to compile for the jobs.

    These are each job's entry and config, and for a job that runs a model on the CPU, the name of its section
    in ``base/jit/signatures.txt``.
    """
    needs: list[object] = []
    for job in jobs:
        needs.append((job.entry, job.config))
        if job.kind.is_built_in and job.kind.role in _SECTION_BY_ROLE and _runs_on_kernels(job):
            needs.append(_SECTION_BY_ROLE[job.kind.role])
    return needs


def _runs_on_kernels(job: Job) -> bool:
    """Return whether the job runs its model with the CPU kernels of its section in ``_SECTION_BY_ROLE``."""
    if job.resources.mean_gpus or job.config.get("endpoint"):
        return False
    # An evaluation needs its section, "scoring-on-one-core", only if its tasks have a single core.
    return job.kind.stage != "evaluation" or job.resources.cpus == 1


@contextlib.contextmanager
def report_compiling(task: Task) -> Iterator[None]:
    """Show "compiling kernels" as the task's progress in the block, then restore the earlier message."""
    if task.rank or not task.is_reporting:
        yield
        return
    earlier_progress = {}
    with contextlib.suppress(TokenmillError):  # nothing has been reported yet
        earlier_progress = storage.read_json(storage.join(task.job_url, "now.json"))
    # Do not restore a message that belongs to another shard, or an earlier "compiling" message.
    is_of_this_shard = earlier_progress.pop("shard", None) == task.shard.index
    if not is_of_this_shard or earlier_progress["text"] == COMPILING_MESSAGE:
        earlier_progress = {"text": ""}
    task.tell(COMPILING_MESSAGE)
    try:
        yield
    finally:
        task.tell(
            earlier_progress["text"],
            left_seconds=earlier_progress.get("left_seconds"),
            share=earlier_progress.get("share"),
        )
