"""One rank of a tuning that probes its base model before the training, and of one that may do so after it."""

import contextlib
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from tools.lib.alignment_jobs import run_task, task_of

from tokenmill.alignment import loop, session
from tokenmill.alignment.verdict.assessor import Assessor
from tokenmill.run_folder.jobs.job import TaskStopped


def collect_evidence(world, module, config, folder, inputs):
    """Return the findings of a custom job and of a built-in one; both resume after their first step."""
    found = []
    for entry in ("custom.run", "tokenmill.alignment.sft.run"):
        task = task_of(folder / entry / "tune", inputs)
        task = replace(task, job=replace(task.job, entry=entry))
        connected = contextlib.nullcontext()
        if world is not None:
            task = replace(task, rank=world.rank, world_size=world.mesh.world_size)
            connected = mock.patch.object(session, "connect", return_value=contextlib.nullcontext(world))
        with connected:
            found.append(_stop_and_resume(module, config | {"num_steps": 2, "heldout_examples": 3}, task))
    return found


def _stop_and_resume(module, config, task):
    with (
        mock.patch.object(Assessor, "add", autospec=True, side_effect=Assessor.add) as add,
        mock.patch.object(Assessor, "_probe", autospec=True, side_effect=Assessor._probe) as probe,
        pytest.raises(TaskStopped),
    ):
        run_task(module, config, replace(task, stop_requested=lambda: add.call_count == 2))
    with mock.patch.object(loop, "describe_tuning", wraps=loop.describe_tuning) as describe:
        outputs = run_task(module, config, replace(task, attempt="b"))
    files = [Path(each.url).read_bytes() for each in outputs.get("checkpoint", ())]
    return {"is_late": not probe.called, "evidence": describe.call_args.args[1], "files": files}
