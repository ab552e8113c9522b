"""Keep a batch script with ``--requeue`` from returning a training job to a branch that it has left.

    the batch script's options    1 ──── 20 ──── 30        left
                                          ╲
    resume --from-step 20                  21 ──── 25      current

A copy of the original batch script may still be queued, or SLURM may requeue it. Its options are those of the
left branch, which would become the run's training job again and could run unnoticed for days. ``api.driving``
calls this check before it starts such a run.
"""

import shlex

from tokenmill.api.resuming.branches import has_same_learning, is_repeated_by_slurm
from tokenmill.api.resuming.request import Resumption
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, list_sibling_folders


def check_branches(recipe: Recipe, run_url: str, request: Resumption | None) -> str:
    """Check that a command keeps each training job on its current branch, or starts a new branch.

    Args:
        recipe: the recipe with the command's options and branches.
        run_url: the run folder.
        request: the options of ``resume``, or None for any other command.

    Returns:
        The reason to skip the command, if a later command of the same batch script made the current branch
        before a requeue. Otherwise an empty string.

    Raises:
        ConfigError: the command would leave a branch that another command has made.
    """
    nodes = lay_out(recipe, run_url)
    for name, current in folders_of(run_url).items():
        if name not in nodes or not nodes[name].job.kind.is_training or not is_job(current.url):
            continue
        step = _find_branch_step(current)
        if not step or not _leaves_branch(nodes[name], current, request):
            continue
        if is_repeated_by_slurm(run_url):
            return f"a later command of this SLURM job has continued job {name} after step {step:,}"
        resume = shlex.join(["tokenmill", "resume", run_url])
        raise ConfigError(
            "this command would leave the current branch of the training job",
            where=f"job {name}",
            expected=f"the options of the current branch, which began after step {step:,}",
            got="other options, such as those of an earlier branch; "
            f"`tokenmill status {shlex.quote(run_url)} --checkpoints` lists the changes",
            fix=f"to continue the current branch, submit resume.sbatch or `{resume}`; "
            "to leave it, add --no-requeue to this command, or choose another --run-dir",
        )
    return ""


def _find_branch_step(current: JobFolder) -> int:
    """Return the step at which ``resume`` last branched a training job, or 0 if it never has."""
    history = TrainingHistory(current)
    own_folders = [segment.folder for segment in history.segments if history.is_own(segment.folder)]
    origins = [folder.job.branched_from for folder in (*own_folders, current) if folder.job.branched_from]
    return int(origins[-1].rpartition("@")[2]) if origins else 0


def _leaves_branch(node: Node, current: JobFolder, request: Resumption | None) -> bool:
    """Return whether running ``node`` would abandon the current branch without the user intending it."""
    if node.folder.url == current.url:
        return False
    if request is not None and _is_overtaken(current.run_url):
        # The options of this `resume` are older than those of the current branch.
        return _goes_back(node, current, request) or not has_same_learning(current.job, node.job)
    if not is_job(node.folder.url):
        return _new_job_leaves_branch(node, current, request)
    if request is None or request.from_step is not None:
        return True
    # A plain `resume` may undo a change that has saved no checkpoint yet, such as a mistyped option.
    wanted_checkpoint = TrainingHistory(node.folder).newest
    current_checkpoint = TrainingHistory(current).newest
    return (
        wanted_checkpoint is None
        or current_checkpoint is None
        or wanted_checkpoint.url != current_checkpoint.url
    )


def _new_job_leaves_branch(node: Node, current: JobFolder, request: Resumption | None) -> bool:
    """Return whether a job whose folder does not exist yet would abandon the current branch."""
    if request is not None:
        return request.from_step is not None and _repeats_left_branch(node, current)
    if node.job.branched_from:
        return False
    # With a different number of ranks, the original options get a new folder. That job would start again from
    # step 1, or find the checkpoints of the left branch by itself.
    return not has_same_learning(current.job, node.job)


def _is_overtaken(run_url: str) -> bool:
    """Return whether SLURM has restarted this command's job, but another command started the run last."""
    return variable("SLURM_RESTART_COUNT") not in ("", "0") and not is_repeated_by_slurm(run_url)


def _goes_back(node: Node, current: JobFolder, request: Resumption) -> bool:
    """Return whether ``--from-step`` takes this training job to a step before its newest checkpoint."""
    step = request.from_step
    if step is None or not node.job.branched_from.endswith(f"@{step}"):
        return False
    newest = TrainingHistory(current).newest
    return newest is not None and step < newest.step


def _repeats_left_branch(node: Node, current: JobFolder) -> bool:
    """Return whether a new job would train a left branch again, for example on other ranks."""
    if not node.job.branched_from or has_same_learning(current.job, node.job):
        return False
    return any(
        folder.job.branched_from == node.job.branched_from and has_same_learning(folder.job, node.job)
        for folder in list_sibling_folders(node.folder.url)
    )
