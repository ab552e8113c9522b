"""Shorter time limits, so that jobs which can save use the hours before a maintenance.

With ``--time-min`` the backfill scheduler may grant as little as that minimum, and SLURM 22.05 does so even
if there is room for more. So a job has a minimum only while a reservation is in its way, and that is half of
the time until then: the job may still wait in the queue, and a few submissions use nearly all of the time.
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

__all__: list[str] = []

_MIN_NOTICES = 5
"""A job loads for about as long as it saves, so with this many times its notice it mostly works."""
_MIN_SECONDS = 120
"""SLURM may send the notice a minute early."""
_HIDDEN_SHARE = 1 / 8
"""The part of its time that a job accepts if it waits for a maintenance whose start is private."""
_COLUMNS = ("Name", "ArrayJobID", "Partition", "TimeLimit", "MinTime", "Reason")
_log = logging.getLogger("tokenmill.slurm")


def find_min_seconds(launch: Launch, site: Site, shard_seconds: float = 0.0) -> float:
    """Return the shortest time limit with which a launch makes progress; 0 if it is not to be shortened.

    ``shard_seconds`` is the time for the longest shard of a shared allocation that is not recorded yet.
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
    """Let the tasks of a launch know that they may get less time than it asks for."""
    storage.publish_once(
        storage.join(launch_url, TIME_MIN_JSON), storage.dump_json({"min_seconds": min_seconds})
    )


def choose_minutes(seconds: float, min_seconds: float, free_seconds: float) -> int:
    """Return ``--time-min`` for a job of ``seconds``; 0 if it fits as it is, or cannot be made to.

    >>> [choose_minutes(7200, 600, free) for free in (9000, 3600, 900, 300)]
    [0, 30, 10, 0]
    """
    if not 0 < min_seconds <= free_seconds < seconds:
        return 0
    return math.ceil(max(min_seconds, free_seconds / 2) / 60)


class Reservations:
    """The reservations of a cluster at one moment; none if it does not answer."""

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
        """Return the time until all of these partitions lose most of their nodes; negative if they have."""
        if not self._periods:
            return math.inf
        return (
            max(map(self._find_start, (partitions or self._cluster.default_partition).split(",")))
            - time.time()
        )

    def _find_start(self, partition: str) -> float:
        nodes = set(expand_hostlist(self._cluster.partitions.get(partition, {}).get("Nodes", "")))
        periods = [
            (start, end, nodes.intersection(expand_hostlist(hostlist)))
            for start, end, hostlist in self._periods
            if end > time.time()
        ]
        for moment, _, _ in periods:
            reserved = {node for start, end, names in periods if start <= moment < end for node in names}
            # Other reservations are for courses or repairs, and jobs get their full time beside them.
            if 2 * len(reserved) > len(nodes):
                return moment
        return math.inf

    def update_pending(self, min_seconds: Mapping[str, float]) -> None:
        """Set, lower or remove the minimum time of pending jobs, given the least that each name accepts."""
        columns = ",".join(f"{column}:|" for column in _COLUMNS)
        query = [*OWN_JOBS, "--states=PENDING", f"--name={','.join(min_seconds)}", f"--Format={columns}"]
        try:
            rows = [line.strip().split("|") for line in run_client(query).splitlines()]
            for row in rows:
                if row[0] in min_seconds:
                    self._update(dict(zip(_COLUMNS, row, strict=False)), min_seconds[row[0]])
        except SubmissionError as error:
            warn_once(f"queued jobs are not shortened to fit before a maintenance: {error.got or error.what}")

    def _update(self, job: Mapping[str, str], min_seconds: float) -> None:
        seconds = seconds_of(job["TimeLimit"])
        current = seconds_of(job["MinTime"]) / 60  # infinite if it has none
        free_seconds = self.count_free_seconds(job["Partition"])
        if free_seconds == math.inf and "reservations" in self._cluster.config.get("PrivateData", ""):
            if "maintenance" not in job["Reason"]:
                return
            free_seconds = max(min_seconds, 2 * _HIDDEN_SHARE * seconds)
        minutes = choose_minutes(seconds, min_seconds, free_seconds)
        still_fits = minutes <= current <= min(1.5 * minutes, free_seconds / 60)
        if current != (minutes or math.inf) and not still_fits:
            run_client(["scontrol", "update", f"JobId={job['ArrayJobID']}", f"TimeMin={minutes}"])
            _log.info("SLURM job %s has TimeMin=%d because of a maintenance", job["ArrayJobID"], minutes)


def _read_time(text: str) -> float:
    try:
        return datetime.fromisoformat(text).timestamp()  # clients print local time
    except ValueError:  # Unknown or None
        return math.inf


def shorten_segment(launch_url: str, name: str) -> None:
    """Fit a gang's next segment before a maintenance; a detached run has no driver that would."""
    url = storage.join(launch_url, TIME_MIN_JSON)
    min_seconds = storage.read_json(url)["min_seconds"] if storage.exists(url) else 0
    if min_seconds:
        reservations = Reservations(ClusterFacts())
        if reservations.count_free_seconds(variable("SLURM_JOB_PARTITION")) < math.inf:
            reservations.update_pending({name: min_seconds})
