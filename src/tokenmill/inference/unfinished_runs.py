"""The error for a run that is named as a model, while its training has only checkpoints on the way."""

import shlex

from tokenmill.checkpoint_index import list_steps, step_folder
from tokenmill.errors import InputError
from tokenmill.executors.run_state import driver_of, find_replaced_folders, folders_of

__all__: list[str] = []


def refuse_unfinished_training(run: str, place: str, job: str = "") -> None:
    """Name the newest checkpoint of a run's last unfinished training; do nothing if there is none.

    Args:
        run: the run's folder.
        place: the model as the user named it.
        job: only this job; empty: any.

    Raises:
        InputError: there is such a checkpoint.
    """
    replaced = find_replaced_folders(run)
    for name, current in reversed(folders_of(run, job).items()):
        if current.manifest() is not None:
            continue
        roots = [current.at("progress")]
        if not list_steps(roots[0]):  # its options may have changed since it saved last
            roots = [folder.at("progress") for folder in replaced.get(name, ())]
        saved = [(step, root) for root in roots for step in list_steps(root)]
        if not saved:
            continue
        step, root = max(saved)
        fix = f"tokenmill {'status' if driver_of(run) else 'resume'} {shlex.quote(run)}"
        # The checkpoints of an alignment job hold only what it needs to resume, such as its adapters.
        if not current.job.entry.startswith("tokenmill.alignment."):
            fix = f"name that checkpoint as the model: {shlex.quote(step_folder(root, step))}; or {fix}"
        raise InputError(
            f"the training {name} is not complete",
            where=place,
            expected="the result of a complete training",
            got=f"its checkpoint of step {step:,}",
            fix=fix,
        )
