"""One rank of a job of alignment, which notes every gradient that its optimizers get."""

import contextlib
from dataclasses import replace
from unittest import mock

from lib.alignment_jobs import run_task, task_of

from tokenmill.alignment import session
from tokenmill.alignment.updater import Updater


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

    task = task_of(folder, inputs)
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(Updater, "update", noted))
        if world is not None:
            task = replace(task, rank=world.rank, world_size=world.mesh.world_size)
            stack.enter_context(
                mock.patch.object(session, "connect", return_value=contextlib.nullcontext(world))
            )
        return found, run_task(module, config, task)
