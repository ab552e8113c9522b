"""One rank of a job of alignment, which notes every gradient that its optimizers get."""

import contextlib
from dataclasses import replace
from unittest import mock

import pytest
from tools.lib.alignment_jobs import run_task, task_of
from tools.lib.nccl_semantics import nccl_semantics
from tools.lib.parity_runs import gpu_paths

from tokenmill.alignment import session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.verdict import answers
from tokenmill.run_folder.jobs.job import TaskStopped


def gradients(world, module, config, folder, inputs):
    """(update, name, offset, values) of all pieces of gradients, and the outputs."""
    found, count, update = [], iter(range(100)), Updater.update

    def noted(self, step, metrics):
        number = next(count)
        for buckets in self.model.buckets:
            for name, rows in buckets.rows.items():
                values = buckets.gradients[name].movedim(0, rows.dim).clone().numpy()
                found.append((number, rows.stored_name, rows.placement.offset, values))
        return update(self, step, metrics)

    return found, _run(world, module, config, folder, inputs, noted)


def gradients_as_on_gpus(*arguments):
    with gpu_paths(), nccl_semantics():
        return gradients(*arguments)


def stop_before_verdict(world, module, config, folder, inputs):
    """Steps and outputs of two attempts; only rank 1 hears of the first one's end, in the last step."""
    steps, update = [], Updater.update

    def noted(self, step, metrics):
        steps.append(step)
        return update(self, step, metrics)

    def stop_requested():
        return world.rank == 1 and len(steps) == config["num_steps"]

    with mock.patch.object(answers, "_MAX_SHOWN_TOKENS", 8):
        with pytest.raises(TaskStopped):
            _run(world, module, config, folder, inputs, noted, stop_requested=stop_requested)
        return steps, _run(world, module, config, folder, inputs, noted, attempt="b")


def _run(world, module, config, folder, inputs, noted, **task_fields):
    """Run the job with ``noted`` in place of ``Updater.update``."""
    task = replace(task_of(folder, inputs), **task_fields)
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(Updater, "update", noted))
        if world is not None:
            task = replace(task, rank=world.rank, world_size=world.mesh.world_size)
            stack.enter_context(
                mock.patch.object(session, "connect", return_value=contextlib.nullcontext(world))
            )
        return run_task(module, config, task)


def masters(world, module, config, folder, inputs):
    """(name, placement, values) of this rank's master weights after the last step, and the outputs."""
    found, update = [], Updater.update

    def noted(self, step, metrics):
        record = update(self, step, metrics)
        found[:] = [
            (item.name.removeprefix("optimizer.master."), item.placement, item.values.clone().numpy())
            for item in self.held()
            if item.name.startswith("optimizer.master.")
        ]
        return record

    return found, _run(world, module, config, folder, inputs, noted)
