"""Run the first-step check within a job: fit it into memory, report its verdict, and store the verdict.

Pretraining and alignment create one ``JobCheck`` per attempt. A *subject* names what is checked, such as
"training". Verdicts are stored in the job's progress folder, so that a restart on the same GPU models with
the same options reuses them. If plain mode does not fit into memory, the check uses shorter sequences.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Any

import torch

from tokenmill.base import system
from tokenmill.base.environment import read_allocated_bytes
from tokenmill.errors import TokenmillError
from tokenmill.kernels.checking.failed_passes import (
    find_memory_error,
    raise_if_only_the_check_ran_out,
    spare_next_attempt,
)
from tokenmill.kernels.checking.fast_paths import in_plain_mode, turn_off
from tokenmill.kernels.checking.verdicts import (
    CheckVerdict,
    device_model,
    read_verdicts,
    verdicts_url,
    write_verdict,
)
from tokenmill.kernels.jit import reporting_compilations
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.files.paths import parse_job_path
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.first_step.check import check_workload
from tokenmill.training.first_step.passes import CheckWorkload
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.memory import MAX_TAPE_SHARE

FitsPlain = Callable[[int, bool], bool]
"""A function that predicts whether plain mode fits into GPU memory.

Its arguments are a divisor of the sequence length, and whether all blocks are recomputed.
"""
OpenWorkload = Callable[[int], contextlib.AbstractContextManager[CheckWorkload]]
"""A function that takes a divisor of the sequence length and returns a context with such a microbatch."""

_DIVISORS = (1, 2, 4, 8, 16)
"""The factors by which the check may shorten the sequences to fit into memory, in the order tried."""
_SAVE_NO_MEMORY = ("rope", "flash_library", "batched_collectives", "overlap")
"""Fast paths that save no memory, so that turning them off never calls for more recomputation."""


class JobCheck:
    """The first-step checks of one attempt of a job. All ranks must make the same calls.

    The constructor turns off the fast paths that earlier attempts have found faulty.

    Args:
        task: this rank's task.
        everyone: the group of all ranks.
        setup: the options that select kernels and may differ between attempts, as plain values.
        fits: predicts whether plain mode fits into GPU memory.
    """

    def __init__(self, task: Task, everyone: Group, setup: Any, fits: FitsPlain) -> None:
        self._task = task
        self._everyone = everyone
        self._fits = functools.cache(fits)
        self._num_passes = 0
        gpus = sorted(gather_objects(device_model(everyone.device), everyone))
        location_and_verdicts: tuple[str, dict[str, dict[str, Any]]] = "", {}
        if everyone.rank == 0:  # only one rank reads, since nodes may see a new file at different times
            url = verdicts_url(task.progress_url, everyone.device, [gpus, setup])
            verdicts = {subject: asdict(verdict) for subject, verdict in read_verdicts(url).items()}
            location_and_verdicts = url, verdicts
        self._url, stored_verdicts = gather_objects(location_and_verdicts, everyone)[0]
        self._verdicts: dict[str, CheckVerdict] = {}
        for subject, fields in stored_verdicts.items():
            self._apply(subject, CheckVerdict(**fields), "as found earlier, ")

    def is_done(self, subject: str) -> bool:
        """Return whether this attempt or an earlier one has a verdict on a subject."""
        return subject in self._verdicts

    def check(self, subject: str, model: ParallelModel, open_workload: OpenWorkload) -> None:
        """Check a subject unless it already has a verdict, and turn off the fast paths that are faulty.

        If the model may no longer fit into memory without them, full recomputation is turned on.
        """
        if not self.is_done(subject):
            verdict = self._judge(subject, open_workload)
            if self._everyone.rank == 0:
                write_verdict(self._url, subject, verdict)
            self._apply(subject, verdict)
            if model.device.type == "cuda":  # so that the metrics show the peak of the job's own steps
                torch.cuda.reset_peak_memory_stats(model.device)
        paths_off = {name for verdict in self._verdicts.values() for name in verdict.off}
        is_trained = any(buckets.rows for buckets in model.buckets)
        needs_more_memory = bool(paths_off.difference(_SAVE_NO_MEMORY))
        if not needs_more_memory or self._fits(1, False):  # full sequences, without full recomputation
            return
        has_changed = model.recompute_all()
        if has_changed and is_trained:
            self._task.log.warning(
                "every block is now recomputed, since plain torch operations need more memory than the "
                "fast paths that were turned off"
            )

    def _judge(self, subject: str, open_workload: OpenWorkload) -> CheckVerdict:
        """Run the check on the longest sequences for which plain mode fits into GPU and host memory."""
        self._num_passes = 0
        obstacle = "plain mode would not fit into the GPU's memory"
        for divisor in (candidate for candidate in _DIVISORS if self._fits(candidate, True)):
            with open_workload(divisor) as work:
                if not self._fits_hosts(work):
                    obstacle = "plain mode's results would not fit into the host's memory; raise --mem"
                    continue
                if divisor > 1:
                    self._task.log.info(
                        "the first-step check uses only 1/%d of each sequence, since otherwise %s",
                        divisor,
                        obstacle,
                    )
                return check_workload(work, functools.partial(self._watching_pass, subject))
        return CheckVerdict(outcome="unchecked", detail=obstacle)

    def _fits_hosts(self, work: CheckWorkload) -> bool:
        """Return whether every node has the host memory for the tensors that its ranks will record.

        Otherwise Linux would kill a rank.
        """
        this_node = os.uname().nodename
        usage_by_rank = gather_objects(
            (this_node, work.tape_bytes, system.read_private_bytes()), self._everyone
        )
        needed_bytes = sum(tape_bytes for node, tape_bytes, _ in usage_by_rank if node == this_node)
        used_bytes = sum(private_bytes for node, _, private_bytes in usage_by_rank if node == this_node)
        # SLURM's limit also holds where no cgroup shows it, as in some containers.
        free_bytes = read_allocated_bytes() - used_bytes
        if (available := system.read_available_bytes()) is not None:
            free_bytes = min(free_bytes, available)
        return all(gather_objects(needed_bytes <= MAX_TAPE_SHARE * free_bytes, self._everyone))

    def _apply(self, subject: str, verdict: CheckVerdict, prefix: str = "") -> None:
        """Turn off the fast paths that a verdict names, and report the verdict."""
        self._verdicts[subject] = verdict
        turn_off(verdict.off)
        text = prefix + verdict.describe()
        if verdict.outcome != "passed":  # the stored verdict outlasts the node, which may have been the cause
            text += f". To check again at the next start, remove {self._url}"
        if verdict.outcome == "passed":
            self._task.log.info("%s", text)
        elif self._everyone.rank == 0:
            path = parse_job_path(self._url)
            key = f"{path.folder_name}/{path.inner}/{subject}" if path else f"{self._url}/{subject}"
            self._task.alert("first_step_check", text, key=key, outcome=verdict.outcome, off=verdict.off)
            self._task.report.warn(f"First-step check of {self._task.job.name}", text)
        else:
            self._task.log.warning("%s", text)

    @contextlib.contextmanager
    def _watching_pass(self, subject: str) -> Iterator[None]:
        """Report one pass of the check as the task's activity.

        If the pass fails in a job of several ranks, a verdict may be stored that spares the next attempt the
        same error.
        """
        # Any pass may compile kernels, so each is an activity of its own, for which the watchdog expects no
        # particular duration.
        self._num_passes += 1
        name = f"pass {self._num_passes} of the first-step check"
        try:
            with (
                self._task.doing(f"{subject}, {name}", name),
                reporting_compilations(lambda: self._task.tell(name)),
            ):
                yield
        except Exception as error:
            if self._everyone.size == 1 or isinstance(error, TokenmillError):
                raise
            spare_next_attempt(
                self._url, subject, error, rank=self._everyone.rank, num_passes=self._num_passes
            )
            if not (in_plain_mode() or find_memory_error(error)):
                error.add_note(f"To rule out all fast paths, set the option plain of {self._task.job.name}.")
            raise_if_only_the_check_ran_out(error, num_passes=self._num_passes)
            raise
