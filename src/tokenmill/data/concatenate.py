"""The job that offers the documents of several jobs as one output. ``recipes.listed_inputs`` adds it.

    news.documents   00000.jsonl.zst ──> documents/0-news/00000.jsonl.zst
    forum.documents  00000.jsonl.zst ──> documents/1-forum/00000.jsonl.zst

Its outputs are normally references to the files of these jobs, so it need not read or store any document. An
input that cannot be referred to is copied. Readers take files in the order of their names, so the names begin
with the number of the input.
"""

import shutil
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import InputCost, Workload, workload
from tokenmill.run_folder.ledger import open_job_folder

_SECONDS_PER_GB = 0.001
"""The job's declared time per GB of input. It is tiny but not 0, since 0 means unknown."""


@dataclass(frozen=True, kw_only=True)
class ConcatenateConfig:
    """Concatenation of the documents of several jobs. A list among a job's inputs adds this job."""

    inputs: tuple[str, ...]
    """Names of the job's inputs, in the order in which later jobs read their documents."""


def _declare_workload(config: ConcatenateConfig) -> Workload:
    """Declare an output as large as all inputs together, so that later jobs are sized correctly."""
    outputs = {"documents": 1.0}
    cost = InputCost(seconds_per_gb=_SECONDS_PER_GB, outputs=outputs)
    return Workload(
        over=next(iter(config.inputs), ""),
        seconds_per_gb=_SECONDS_PER_GB,
        outputs=outputs,
        other_inputs=dict.fromkeys(config.inputs[1:], cost),
    )


@role("concatenation")
@ports(lambda config: Ports(needs=config.inputs, gives=("documents",)))
@workload(_declare_workload)
def run(config: ConcatenateConfig, task: Task) -> None:
    """Make every input file an output of this job.

    The job needs the sharding mode ``whole``.
    """
    num_digits = len(str(len(config.inputs) - 1))
    for number, name in enumerate(config.inputs):
        folder = f"documents/{number:0{num_digits}}-{name}"
        if name in task.referable:
            checksums = {file.url: file.sha256 for file in open_job_folder(task).list_input(name)}
            for piece in task.inputs(name):
                _port, _, file_name = piece.name.partition("/")
                task.refer(piece, f"{folder}/{file_name}", sha256=checksums.get(piece.url, ""))
        else:
            # `tokenmill repeat` takes inputs from the original run, which may be deleted later, so copy them.
            for piece in task.inputs(name):
                _copy(task, piece, f"{folder}/{piece.name}")
        task.counters.add("files", len(task.inputs(name)))


def _copy(task: Task, piece: Piece, name: str) -> None:
    with storage.open_input(piece.url) as source, task.output(name) as target:
        shutil.copyfileobj(source, target)
