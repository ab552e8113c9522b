"""The kernels that jobs need, and the progress message of a task that waits for one."""

import contextlib
from collections.abc import Iterable, Iterator

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.job import Job, Task

__all__: list[str] = []

COMPILING_MESSAGE = "compiling kernels, once for this machine"
_SECTIONS = {
    **dict.fromkeys(
        ("generation", "batch_generation", "server", "sampler", "reinforcement", "pairs", "comparison"),
        "generating-on-cpu",
    ),
    **dict.fromkeys(("sft", "dpo"), "generating-on-cpu"),  # for the answers in the verdict
    **dict.fromkeys(("evaluation", "checkpoint_evaluation"), "scoring-on-one-core"),
}
"""The section of ``native/signatures.txt`` for the roles that run a model."""


def list_kernel_needs(jobs: Iterable[Job]) -> list[object]:
    """Return jobs as ``native.ahead`` takes them."""
    needs: list[object] = []
    for job in jobs:
        needs.append((job.entry, job.config))
        if job.kind.is_built_in and job.kind.role in _SECTIONS and _runs_on_kernels(job):
            needs.append(_SECTIONS[job.kind.role])
    return needs


def _runs_on_kernels(job: Job) -> bool:
    if job.resources.mean_gpus or job.config.get("endpoint"):
        return False
    return job.kind.stage != "evaluation" or job.resources.cpus == 1


@contextlib.contextmanager
def report_compiling(task: Task) -> Iterator[None]:
    """Show during the block that a task compiles, and afterwards what it had reported before."""
    if task.rank or not task.is_reporting:
        yield
        return
    before = {}
    with contextlib.suppress(TokenmillError):  # nothing has been reported yet
        before = storage.read_json(storage.join(task.job_url, "now.json"))
    if before.pop("shard", None) != task.shard.index or before["text"] == COMPILING_MESSAGE:
        before = {"text": ""}
    task.tell(COMPILING_MESSAGE)
    try:
        yield
    finally:
        task.tell(before["text"], left_seconds=before.get("left_seconds"), share=before.get("share"))
