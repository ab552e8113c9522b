"""Access to the SLURM queue for commands such as ``tokenmill status`` and ``tokenmill cancel``.

``SlurmQueue`` implements the executor capability ``ReachesQueue``.
"""

from collections.abc import Callable, Iterable, Sequence, Set

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.queue_view import QueueView, share_query
from tokenmill.backends.slurm.commands.queued import nodes_of_partitions
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueueAnswer, Submission


class SlurmQueue:
    """The queue operations of the SLURM executor that need no site file, so any user can call them."""

    def view_queue(
        self, submissions: Callable[[], Iterable[Submission]], timeout_seconds: float | None = STATUS_SECONDS
    ) -> QueueAnswer:
        """Return a lazy view of the queue, which calls ``squeue`` when it is first read."""
        return QueueView(submissions, timeout_seconds)

    def share_query(self, answers: Sequence[QueueAnswer], unreadable: tuple[type[Exception], ...]) -> None:
        """Make several queue views that have not been read yet share one ``squeue`` call."""
        share_query([answer for answer in answers if isinstance(answer, QueueView)], unreadable)

    def cancel_queued(self, name: str, owner: str) -> None:
        """Cancel ``owner``'s job with this name. SLURM allows that only to the owner and to operators."""
        run_client(["scancel", f"--user={owner}", f"--name={name}"])

    def query_job_ids(self, scheduler_id: str) -> str:
        """Return the job ids that ``squeue`` lists for ``scheduler_id``, one per line.

        Each task of an array has its own job id.
        """
        return run_client(["squeue", "--all", "--noheader", f"--jobs={scheduler_id}", "--format=%A"])

    def list_nodes(self) -> Set[str]:
        """Return the nodes of all partitions."""
        return nodes_of_partitions(None).names
