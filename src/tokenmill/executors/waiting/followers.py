"""The record of followers: the SLURM jobs that ``--after`` queues in order to start a run later.

    runs/model.after.json      the followers that were queued for runs/model
    runs/model.after.sbatch    the script of the newest follower
    runs/model.after.log       the output of all followers

The files are next to the run's folder, since that folder does not exist yet.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from tokenmill import storage
from tokenmill.executors.waiting.submissions import Submission


@dataclass(frozen=True, kw_only=True)
class Follower(Submission):
    """A SLURM job that was submitted by ``--after`` to start a run later."""

    typed_at: float
    """The time at which the user typed the command. A follower passes it on to its successor."""


def locate_follower_file(run_url: str, ending: str) -> str:
    """Return the path of a local run's follower file with the ending ``json``, ``sbatch`` or ``log``."""
    return f"{storage.local_path(storage.absolute(run_url))}.after.{ending}"


def read_followers(run_url: str) -> list[Follower]:
    """Return the followers that were queued to start a run, including those that have ended."""
    if not storage.is_local(run_url):
        return []
    path = locate_follower_file(run_url, "json")
    if not storage.exists(path):
        return []
    return [Follower(**values) for values in storage.read_json(path)["followers"]]


def write_followers(run_url: str, followers: Sequence[Follower]) -> None:
    """Replace the record of a run's followers."""
    record = {"followers": [asdict(follower) for follower in followers]}
    storage.write_atomic(locate_follower_file(run_url, "json"), storage.dump_json(record))
