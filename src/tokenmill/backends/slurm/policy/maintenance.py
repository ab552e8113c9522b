"""Let jobs accept a shorter time limit, so that they can use the hours before a maintenance.

SLURM does not start a job whose time limit reaches into a maintenance reservation. A job that saves its
progress could run until then, which ``--time-min`` permits. ``shortening`` applies this module to a driver's
jobs, and a gang job's supervisor applies it to the job's next segment.

With ``--time-min``, the backfill scheduler may grant as little as that minimum, and SLURM 22.05 does so even
if there is room for more. So a job has a minimum only while a reservation is in its way. The minimum is half
of the time until the reservation, because the job may first wait in the queue. A few submissions then use
nearly all of that time.
"""

import logging
import math
import re
import time
from collections.abc import Mapping
from datetime import datetime

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import seconds_of
from tokenmill.backends.slurm.commands.client import OWN_JOBS, run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.executors.sites.site import Site
from tokenmill.executors.stop import TIME_MIN_JSON
from tokenmill.run_folder.files.events import warn_once

_MIN_NOTICES = 5
"""The shortest useful time limit, as a multiple of the site's ``signal_seconds``.

A job takes about as long to load as to save, so with this multiple most of its time is spent on work.
"""
_MIN_SECONDS = 120
"""Lower bound on a shortened time limit, since SLURM may send the warning signal a minute early."""
_HIDDEN_SHARE = 1 / 8
"""Fraction of its time limit that a job accepts if the start of the maintenance is hidden from users."""
_COLUMNS = ("Name", "ArrayJobID", "Partition", "TimeLimit", "MinTime", "Reason")
_log = logging.getLogger("tokenmill.slurm")


def find_min_seconds(launch: Launch, site: Site, shard_seconds: float = 0.0) -> float:
    """Return the shortest time limit in seconds with which a launch makes progress.

    Returns 0 if the launch must never be shortened. ``shard_seconds`` is the duration of the longest shard in
    a shared allocation whose launch is not recorded yet.
    """
    flags = {name.replace("_", "-") for name in site.for_job(launch.asked).flags}
    if not site.shorten_jobs or launch.asked.parts or flags & {"time-min", "reservation"}:
        return 0
    seconds = max(_MIN_SECONDS, _MIN_NOTICES * site.signal_seconds)
    if launch.folder.job.layout == "gang":
        return seconds
    if launch.allocation:
        shard_seconds = shard_seconds or launch.folder.intent(launch.token).get("shard_seconds", 0.0)
        return max(seconds, shard_seconds + site.signal_seconds)
    # An array saves only whole shards, and its time limit is meant for all the shards of a task.
    shards_per_task = (launch.folder.num_shards() or 0) // launch.num_tasks
    if shards_per_task < 2:
        return 0
    return max(seconds, launch.asked.time_seconds / shards_per_task + site.signal_seconds)


def record_min_seconds(launch_url: str, min_seconds: float) -> None:
    """Record a launch's minimum time, so its tasks know that they may get less than requested."""
    storage.publish_once(
        storage.join(launch_url, TIME_MIN_JSON), storage.dump_json({"min_seconds": min_seconds})
    )


def choose_minutes(seconds: float, min_seconds: float, free_seconds: float) -> int:
    """Return the ``--time-min`` in minutes for a job whose time limit is ``seconds``.

    ``free_seconds`` is the time until the reservation. Returns 0 if the job fits as it is, or if even
    ``min_seconds`` does not fit.

    >>> [choose_minutes(7200, 600, free) for free in (9000, 3600, 900, 300)]
    [0, 30, 10, 0]
    """
    if not 0 < min_seconds <= free_seconds < seconds:
        return 0
    return math.ceil(max(min_seconds, free_seconds / 2) / 60)


class Reservations:
    """A snapshot of a cluster's reservations, which is empty if SLURM does not answer."""

    def __init__(self, cluster: ClusterFacts) -> None:
        self._cluster = cluster
        try:
            lines = run_client(["scontrol", "--oneliner", "show", "reservation"]).splitlines()
        except SubmissionError:
            lines = []
        rows = [dict(re.findall(r"(\w+)=(\S*)", line)) for line in lines]
        self._periods = sorted(
            (_read_time(row["StartTime"]), _read_time(row["EndTime"]), row["Nodes"])
            for row in rows
            if row.keys() >= {"StartTime", "EndTime", "Nodes"}
        )

    def count_free_seconds(self, partitions: str) -> float:
        """Return the time until reservations take most nodes of each of the given partitions.

        The result is negative if that has already happened, and infinite if it is not scheduled.
        """
        if not self._periods:
            return math.inf
        names = (partitions or self._cluster.default_partition).split(",")
        return max(map(self._find_start, names)) - time.time()

    def _find_start(self, partition: str) -> float:
        """Return the first time at which more than half of a partition's nodes are reserved."""
        nodes = set(expand_hostlist(self._cluster.partitions.get(partition, {}).get("Nodes", "")))
        periods = [
            (start, end, nodes.intersection(expand_hostlist(hostlist)))
            for start, end, hostlist in self._periods
            if end > time.time()
        ]
        for moment, _, _ in periods:
            reserved = {node for start, end, names in periods if start <= moment < end for node in names}
            # Smaller reservations are for courses or repairs, and jobs get their full time on the other
            # nodes.
            if 2 * len(reserved) > len(nodes):
                return moment
        return math.inf

    def update_pending(self, min_seconds: Mapping[str, float]) -> None:
        """Set, lower or remove the ``TimeMin`` of pending jobs.

        ``min_seconds`` maps each SLURM job name to the shortest time limit that the job accepts.
        """
        columns = ",".join(f"{column}:|" for column in _COLUMNS)
        query = [*OWN_JOBS, "--states=PENDING", f"--name={','.join(min_seconds)}", f"--Format={columns}"]
        try:
            rows = [line.strip().split("|") for line in run_client(query).splitlines()]
            for row in rows:
                if row[0] in min_seconds:
                    self._update(dict(zip(_COLUMNS, row, strict=False)), min_seconds[row[0]])
        except SubmissionError as error:
            warn_once(f"could not shorten queued jobs to fit before maintenance: {error.got or error.what}")

    def _update(self, job: Mapping[str, str], min_seconds: float) -> None:
        """Adjust the ``TimeMin`` of one pending job, given its row from ``squeue``."""
        seconds = seconds_of(job["TimeLimit"])
        current_minutes = seconds_of(job["MinTime"]) / 60  # infinite if it has none
        free_seconds = self.count_free_seconds(job["Partition"])
        # If reservations are private, only the job's pending reason reveals a maintenance.
        if free_seconds == math.inf and "reservations" in self._cluster.config.get("PrivateData", ""):
            if "maintenance" not in job["Reason"]:
                return
            # choose_minutes asks for half of the free time, which is then _HIDDEN_SHARE of the time limit.
            free_seconds = max(min_seconds, 2 * _HIDDEN_SHARE * seconds)
        minutes = choose_minutes(seconds, min_seconds, free_seconds)
        # Keep a minimum that is close to the ideal, so that the job is not updated at every poll.
        still_fits = minutes <= current_minutes <= min(1.5 * minutes, free_seconds / 60)
        if current_minutes != (minutes or math.inf) and not still_fits:
            run_client(["scontrol", "update", f"JobId={job['ArrayJobID']}", f"TimeMin={minutes}"])
            _log.info("SLURM job %s has TimeMin=%d because of a maintenance", job["ArrayJobID"], minutes)


def _read_time(text: str) -> float:
    try:
        return datetime.fromisoformat(text).timestamp()  # clients print local time
    except ValueError:  # Unknown or None
        return math.inf


def shorten_segment(launch_url: str, name: str) -> None:
    """Shorten a gang job's next segment to fit before a maintenance.

    The job does this itself, because a detached run has no driver to do it.
    """
    url = storage.join(launch_url, TIME_MIN_JSON)
    min_seconds = storage.read_json(url)["min_seconds"] if storage.exists(url) else 0
    if min_seconds:
        reservations = Reservations(ClusterFacts())
        if reservations.count_free_seconds(variable("SLURM_JOB_PARTITION")) < math.inf:
            reservations.update_pending({name: min_seconds})
