"""SLURM's side of the capability ``ReachesQueue``."""

from collections.abc import Callable, Iterable, Sequence, Set

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.queue_view import QueueView, share_query
from tokenmill.backends.slurm.commands.queued import nodes_of_partitions
from tokenmill.executors.waiting.submissions import STATUS_SECONDS, QueueAnswer, Submission

__all__: list[str] = []


class SlurmQueue:
    """The part of the SLURM executor that needs no site, so that any user on a login host has it."""

    def view_queue(
        self, submissions: Callable[[], Iterable[Submission]], timeout_seconds: float | None = STATUS_SECONDS
    ) -> QueueAnswer:
        """Return a view that calls ``squeue`` when it is first read."""
        return QueueView(submissions, timeout_seconds)

    def share_query(self, answers: Sequence[QueueAnswer], unreadable: tuple[type[Exception], ...]) -> None:
        """Let unread views share one ``squeue``."""
        share_query([each for each in answers if isinstance(each, QueueView)], unreadable)

    def cancel_queued(self, name: str, owner: str) -> None:
        """Call ``scancel``, which obeys only the owner and SLURM's operators."""
        run_client(["scancel", f"--user={owner}", f"--name={name}"])

    def query_job_ids(self, scheduler_id: str) -> str:
        """Ask ``squeue``, since a task of an array has an id of its own."""
        return run_client(["squeue", "--all", "--noheader", f"--jobs={scheduler_id}", "--format=%A"])

    def list_nodes(self) -> Set[str]:
        """Return the nodes of all partitions."""
        return nodes_of_partitions(None).names
