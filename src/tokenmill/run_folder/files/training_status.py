"""The live status of a training attempt: its step, its last checkpoint, and where its time went.

    <job>/status/<attempt>.json

Rank 0 rewrites the file every few seconds. The files of earlier attempts stay, since they are needed to
compute goodput, the share of the time that went into useful training.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, field

from tokenmill import storage
from tokenmill.errors import TokenmillError


@dataclass(frozen=True, kw_only=True)
class TrainingStatus:
    """The status of one attempt of a training job, as rank 0 last reported it.

    Times are Unix times by rank 0's clock.
    """

    attempt: str
    began: float
    """Time at which the first step of this attempt began."""
    updated: float
    """Time of this record."""
    first_step: int
    """The number of steps done before the attempt started, which is the step of the loaded checkpoint."""
    step: int
    """Last completed step."""
    num_steps: int
    loss: float | None = None
    """Loss of the last step; None if it is unknown or not finite."""
    reward: float | None = None
    """Mean reward of the last step of reinforcement learning, whose loss says nothing about its progress."""
    tokens_per_second: float | None = None
    """The recent throughput of all ranks together."""
    checkpoint_step: int = 0
    """Step of the newest complete checkpoint; 0 if there is none."""
    checkpoint_time: float | None = None
    """Time at which that checkpoint became complete, also if an earlier attempt wrote it."""
    checkpoint_bytes: int = 0
    """Size of that checkpoint."""
    seconds: Mapping[str, float] = field(default_factory=dict)
    """The seconds since ``began``, by activity.

    The keys are ``steps`` (those that still count), ``rolled_back`` (undone steps), ``checkpoints`` (as far
    as they blocked training) and ``evaluation``.
    """


def training_status_url(job_url: str, attempt: str) -> str:
    """Return the URL of an attempt's status."""
    return storage.join(job_url, "status", f"{attempt}.json")


def write_training_status(job_url: str, status: TrainingStatus) -> None:
    """Store the status of an attempt in its job's folder."""
    url = training_status_url(job_url, status.attempt)
    storage.write_atomic(url, storage.dump_json(asdict(status)), durable=False)


def read_training_statuses(
    job_url: str, known: Collection[str] = (), on_error: Callable[[str], None] | None = None
) -> list[TrainingStatus]:
    """Return the statuses of a training job's attempts, oldest first, skipping the ``known`` attempts.

    An unreadable file, such as one that a crash left empty, raises an error unless ``on_error`` is given. The
    file is then left out, and ``on_error`` is called with its name.
    """
    folder = storage.join(job_url, "status")
    names = [name for name in storage.list_names(folder) if name.endswith(".json")]
    names = [name for name in names if name.removesuffix(".json") not in known]
    statuses = []
    for name in names:
        try:
            statuses.append(TrainingStatus(**storage.read_json(storage.join(folder, name))))
        except (TokenmillError, OSError, TypeError):
            if on_error is None:
                raise
            on_error(name)
    return sorted(statuses, key=lambda status: status.began)
