"""Connect a training and the evaluations that follow it through the scheduler.

The training calls ``wake_subscribers`` after each save, and an evaluation calls ``is_active``.
"""

import logging

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.subscriptions import list_subscriptions, locate_gate, read_subscription

_log = logging.getLogger("tokenmill")


def wake_subscribers(job_url: str) -> None:
    """Start the SLURM job of each detached evaluation that waits for a checkpoint of this training job.

    A failure is only logged. The checkpoint stays held, and the training's next save or end wakes the job.
    """
    try:
        for url in list_subscriptions(job_url):
            if storage.exists(locate_gate(url)) and read_subscription(url).is_in_force():
                from tokenmill.backends.slurm.commands.sleeping_gates import wake_gate  # few runs need SLURM

                wake_gate(locate_gate(url))
    except (TokenmillError, OSError, LookupError) as error:
        _log.warning("cannot notify an evaluation of the new checkpoint, so it will start later: %s", error)


def is_active(run_url: str) -> bool:
    """Return whether a run has a driver, or something in SLURM's queue that will continue it."""
    from tokenmill.backends.slurm.commands.awaited_runs import poll_run  # a training job need not import it

    return poll_run(run_url).state == "active"
