"""Apply the user's SLURM limits to one run.

The SLURM executor owns a ``RunPolicy``, which the driver calls as its ``LimitPolicy``. Before the run, the
policy rejects jobs that could never start. During the run, it keeps a queue slot free for the next controller
(a driver that runs as a SLURM job), and replaces a controller that blocks the run's own jobs with a *gate*, a
short controller that runs only between them. The individual checks are in the other modules of this package.

If a cluster does not answer, no limits are assumed: the driver waits for it, and SLURM then enforces them.
"""

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts, find_fixed_share
from tokenmill.backends.slurm.cluster.nodes import node_size
from tokenmill.backends.slurm.cluster.shape import count_needed_nodes
from tokenmill.backends.slurm.cluster.user_limits import UserLimits, seconds_of, with_stated_limits
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.routing import find_route, group_by_route
from tokenmill.backends.slurm.packing.choice import find_max_memory
from tokenmill.backends.slurm.policy import controllers
from tokenmill.backends.slurm.policy.access import find_access_problems
from tokenmill.backends.slurm.policy.checks import (
    LimitProblem,
    describe_limit,
    describe_missing_hours,
    describe_shortfalls,
    find_problems,
)
from tokenmill.backends.slurm.policy.gpu_jobs import choose_cores, find_partner_problems
from tokenmill.backends.slurm.policy.refusal import find_gpu_problem, find_size_problem, find_width_problem
from tokenmill.backends.slurm.policy.requests import (
    TresRequest,
    find_smallest_request,
    read_requests,
)
from tokenmill.backends.slurm.policy.shortening import JobShortener
from tokenmill.backends.slurm.policy.stated import find_unknown_clusters
from tokenmill.backends.slurm.policy.time_limits import find_time_limit, fit_default_time, has_reservation
from tokenmill.backends.slurm.scripts.request import fixes_memory
from tokenmill.backends.slurm.scripts.script import LaunchChunk, parts_of
from tokenmill.config.values import Place
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.capabilities import TaskCeiling
from tokenmill.executors.launch import Launch
from tokenmill.executors.refusals import CLUSTER_LIMIT_TAG, RunCheck
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.job_names import is_controller
from tokenmill.executors.waiting.reasons import find_wait_reason
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.run_folder.files.events import Event, record_event, warn_once
from tokenmill.run_folder.jobs.job import Job, Resources

_BLOCKED_POLLS = 5
"""Number of polls with the same pending reason before a controller makes way for the job.

By then the driver has sent its own alert.
"""
_STANDBY_SLOTS = 3
"""Free queue slots needed to queue a standby: its own, one for work, and one for the next controller."""


class RunPolicy:
    """Keeps a run and its controllers within the user's SLURM limits. It implements ``LimitPolicy``.

    Args:
        site: the site, with all its sections.
        facts: returns the cached facts of the current cluster, which ``on_cluster`` selects.
        controller_header: returns the ``#SBATCH`` lines of a controller job.
    """

    def __init__(
        self, site: Site, facts: Callable[[], ClusterFacts], controller_header: Callable[[], str]
    ) -> None:
        self._site = site
        self._facts = facts
        self._controller_header = controller_header
        self._controller_cluster = site.for_controller().cluster
        self._shorteners: dict[ClusterFacts, JobShortener] = {}
        self._num_polls: Counter[tuple[str, str]] = Counter()  # by launch token and pending reason
        self.site_file = Place(f"site {site.name}")
        self.keeps_slot = is_controller()
        """Whether submissions leave a queue slot free for the run's next controller."""
        self.leaves_rest_to_gate = False
        """Whether the user's queue is full, so that further submissions are left to a gate."""
        self.is_in_the_way = False
        """Whether this process is a controller that keeps a job waiting, and must hand over to a gate."""

    @property
    def shortener(self) -> JobShortener:
        """The ``JobShortener`` of the current cluster, which fits jobs before its maintenance windows."""
        facts = self._facts()
        return self._shorteners.setdefault(facts, JobShortener(self._site, facts))

    def _find_problems(self, jobs: Sequence[Job]) -> list[LimitProblem]:
        """Check the jobs for each of their clusters, and return the problems found.

        If a cluster does not answer, its remaining checks are skipped.
        """
        groups = group_by_route(jobs, self._site)
        problems = find_unknown_clusters([*groups, self._site.for_controller().cluster], self.site_file)
        for route, group in groups.items():
            # Bypass the cache, or the empty answers of an outage would shape later submissions.
            with on_cluster(route), contextlib.suppress(SubmissionError):
                facts = ClusterFacts()
                problems += find_access_problems(group, self._site, facts, self.site_file)
                problems += filter(None, [find_size_problem(job, self._site, facts) for job in group])
                problems += filter(None, [find_gpu_problem(job, self._site, facts) for job in group])
                jobs_with_fitted_time = [fit_default_time(job, self._site, facts) for job in group]
                problems += find_problems(jobs_with_fitted_time, self._site, facts)
                problems += find_partner_problems(group, self._site, facts)
                problems += filter(None, [find_width_problem(job, self._site, facts) for job in group])
        return problems

    def check_limits(self, jobs: Sequence[Job], check: RunCheck) -> None:
        """Check the jobs against the cluster's limits, and add the refusals and risks to ``check``."""
        problems = self._find_problems(jobs)
        check.limit_stops += [_describe_problem(problem) for problem in problems if problem.is_final]
        risks = [_describe_problem(problem) for problem in problems if not problem.is_final]
        check.add_exceeded_limits(risks)
        with check.collecting():
            self._refuse_final_problems(problems)

    def _refuse_final_problems(self, problems: Sequence[LimitProblem]) -> None:
        final_problems = [problem for problem in problems if problem.is_final]
        if final_problems:
            raise SubmissionError(
                "the job can never start",
                where=f"site {self._site.name}; nothing was submitted",
                got="\n       ".join(problem.text for problem in final_problems),
                fix="\n       ".join(dict.fromkeys(problem.fix for problem in final_problems)),
                tag=CLUSTER_LIMIT_TAG,
            )

    def choose_cores(self, job: Job) -> int:
        """Return the cores per task for a GPU job whose recipe does not set a number of CPUs."""
        with on_cluster(find_route(job, self._site)):
            return choose_cores(job, self._site, self._facts())

    def fit_default_time(self, job: Job) -> Job:
        """Return the job with its default time limit lowered to the longest that the cluster allows."""
        with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
            return fit_default_time(job, self._site, self._facts())
        return job

    def find_ceiling(self, job: Job) -> TaskCeiling:
        """Return the most time and memory that one task of an array job can get."""
        site = self._site.for_job(job.resources)
        flag_seconds = seconds_of(str(site.flags.get("time", "")))
        # Start with what the site's flags fix, and then add what the cluster reports.
        ceiling = TaskCeiling(
            is_memory_fixed=fixes_memory(site, has_gpus=job.resources.gpus > 0),
            seconds=flag_seconds,
            time_source=f"the flag time of site {site.name}",
        )
        with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
            facts = self._facts()
            ceiling = replace(ceiling, memory_bytes=find_max_memory(self._site, facts, job.resources))
            node = node_size(self._site, facts, job.resources)
            if node.cores:
                ceiling = replace(
                    ceiling, node_cores=node.cores, node_tasks=node.count_workers(job.resources)
                )
            if fixed_memory_bytes := find_fixed_share(parts_of(job.resources)[0], site, facts):
                ceiling = replace(ceiling, memory_bytes=fixed_memory_bytes, is_memory_fixed=True)
            time_limit = find_time_limit(job, self._site, facts)
            # A reservation may allow the time in the site's flag, even if that is above the limit.
            is_lifted = flag_seconds < math.inf and has_reservation(job, self._site)
            if time_limit and 60 * time_limit.value < flag_seconds and not is_lifted:
                ceiling = replace(ceiling, seconds=60 * time_limit.value, time_source=time_limit.source)
        return ceiling

    def count_nodes(self, job: Job) -> int:
        """Return the minimum number of nodes for a gang job, without spare nodes, or 0 if unknown.

        For a job with several parts, one node per part is counted.
        """
        asked = job.resources
        if len(asked.parts) > 1:
            return len(asked.parts)
        with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
            return count_needed_nodes(asked, self._site, self._facts()) - asked.spare_nodes
        return 0

    def should_check_hours(self, jobs: Sequence[Job]) -> bool:
        """Return whether the jobs have a budget of compute hours to check. Controllers skip the check."""
        if is_controller():
            return False
        parts = []
        for job in jobs:
            with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
                parts += find_smallest_request(job, self._site, self._facts())
        return any(limits.select("budget") for part in parts for limits in part.places.values())

    def check_hours(self, uses: Sequence[tuple[Job, str, float]]) -> list[str]:
        """Return a warning for each budget of compute hours that is too small for the run.

        ``uses`` has each job, its batch script, and the expected seconds of all its allocations together.
        """
        by_cluster: dict[str, list[TresRequest]] = {}
        for job, script, seconds in uses:
            name = find_route(job, self._site)
            with on_cluster(name), contextlib.suppress(SubmissionError):
                parts = read_requests(script, job.resources, self._site, self._facts())
                by_cluster.setdefault(name, []).extend(replace(part, minutes=seconds / 60) for part in parts)
        return [line for parts in by_cluster.values() for line in describe_shortfalls(parts)]

    def find_missing_hours(self, launch: Launch) -> str:
        """Describe the budget of hours that is too small for a pending launch, or return "" if none is."""
        path = storage.local_path(storage.join(launch.url, "chunk0.sbatch"))
        with on_cluster(find_route(launch, self._site)), contextlib.suppress(SubmissionError, OSError):
            facts = self._facts()
            parts = read_requests(path.read_text(encoding="utf-8"), launch.asked, self._site, facts)
            return describe_missing_hours(parts, facts)
        return ""

    def _read_controller_request(self, facts: ClusterFacts) -> TresRequest:
        return read_requests(self._controller_header(), None, self._site, facts)[0]

    def choose_controller(self, kind: str, jobs: Sequence[Job]) -> str:
        """Return the kind of controller to use, "job" or "gate", so that it blocks none of the jobs."""
        if kind != "job" or self.is_in_the_way:
            return "gate"
        jobs_on_same_cluster = group_by_route(jobs, self._site).get(self._controller_cluster, [])
        site_advice = f"write controllers: {{partition: NAME, qos: NAME}} in site {self._site.name}"
        with on_cluster(self._controller_cluster), contextlib.suppress(SubmissionError):
            facts = self._facts()
            controller = self._read_controller_request(facts)
            if conflict := controllers.find_conflict(controller, jobs_on_same_cluster, self._site, facts):
                warn_once(
                    f"the controller becomes a gate, which runs only between jobs: {conflict}. "
                    f"To run the controller under other limits, {site_advice}"
                )
                return "gate"
            if node_size(self._site.for_controller(), facts, Resources()).is_whole:
                warn_once(
                    "the controller needs one core, but holds a whole node for as long as the run lasts. "
                    f"Use --controller gate, or for shared nodes {site_advice}"
                )
        return "job"

    def check_controller(self, kind: str) -> None:
        """Raise ``SubmissionError`` if the cluster's limits prevent a controller from working.

        If ``kind`` is "process", only warn that no gate can continue the run.
        """
        faults: list[str] = []
        with on_cluster(self._controller_cluster), contextlib.suppress(SubmissionError):
            facts = ClusterFacts()
            if facts.partitions:
                faults = controllers.find_faults(self._read_controller_request(facts), self._site)
        if not faults:
            return
        change = "write controllers: {partition: NAME, qos: NAME}"
        if self._site.max_queued_jobs == 1:  # it counts the jobs of every partition
            change = "raise max_queued_jobs"
        fix = (
            f"{change} in site {self._site.name}, or omit --controller and --detach and keep the "
            "command running"
        )
        if kind != "process":
            raise SubmissionError(
                "the cluster's limits do not allow a controller job",
                where=f"--controller {kind}",
                got=faults[0],
                fix=fix,
            )
        warn_once(f"no gate can continue this run, since {faults[0]}: {fix}")

    def has_room_for_standby(self) -> bool:
        """Return whether the user's queue has enough free slots for a standby controller.

        Raises:
            SubmissionError: SLURM does not answer.
        """
        facts = self._facts()
        limit = controllers.find_queue_limit(self._read_controller_request(facts))
        return controllers.count_free_slots(limit, facts) >= _STANDBY_SLOTS

    def can_defer(self, launch: Launch) -> bool:
        """Return whether a launch can be queued later.

        That is so if it waits for other jobs, and is not one of the jobs that must run at the same time, such
        as an RL trainer and its samplers.
        """
        return bool(launch.after) and launch.folder.job.name not in launch.partner_slots

    def keep_slots(self, script: str, launch: Launch, chunk: LaunchChunk) -> None:
        """Raise ``QueueFullError`` if one ``sbatch`` call would take a queue slot that another job needs.

        An RL trainer and its samplers (*partners*) must run together, so they take priority over the next
        controller and over jobs that wait for parents.
        """
        other_partner_slots = dict(launch.partner_slots)
        is_partner = bool(other_partner_slots.pop(launch.folder.job.name, 0))
        # Only the first chunk of a trainer, or a single sampler, may take the controller's slot. One sampler
        # can do the work of all, so a larger array is halved first.
        if is_partner and chunk.number == 0 and (launch.folder.job.layout == "gang" or chunk.num_tasks == 1):
            self._check_stated_room(script, launch.asked)
            return
        # A later segment, or a job that waits for its parents, must also leave the partners' slots free.
        starts_later = chunk.segment or launch.after
        num_reserved = sum(other_partner_slots.values()) if starts_later else 0
        self.keep_slot(script, launch.asked, num_reserved)

    def _check_stated_room(self, script: str, resources: Resources) -> None:
        """Raise ``QueueFullError`` if a script would exceed the site's ``max_queued_jobs``.

        The cluster's plugin would refuse such a job with a message of its own, from which tokenmill could not
        tell that waiting helps.
        """
        for limit in with_stated_limits(UserLimits(), self._site).select("submitted"):
            try:
                num_free = controllers.count_free_slots(limit, self._facts())
                parts = read_requests(script, resources, self._site, self._facts())
            except SubmissionError:
                return
            if sum(part.num_jobs for part in parts) > num_free:
                self.leaves_rest_to_gate |= self.keeps_slot and num_free > 0
                got = describe_limit(limit)
                raise QueueFullError("SLURM takes no more jobs for now", got=got, tag="may_pass")

    def keep_slot(self, script: str, resources: Resources, num_reserved: int = 0) -> None:
        """Raise ``QueueFullError`` if a script would take the queue slot kept for the next controller.

        ``num_reserved`` further slots are kept for a trainer or its samplers.
        """
        self._check_stated_room(script, resources)
        if not self.keeps_slot or find_route(resources, self._site) != self._controller_cluster:
            return
        facts = self._facts()
        try:
            limit = controllers.find_queue_limit(self._read_controller_request(facts))
            # With a limit of two jobs, a controller submits no successor, but requeues itself.
            if limit is None or limit.value <= (2 if is_controller() else 1):
                return
            num_free = controllers.count_free_slots(limit, facts)
            parts = read_requests(script, resources, self._site, facts)
        except SubmissionError:
            return
        num_jobs = sum(part.num_jobs for part in parts if part.counts_towards(limit))
        takes_kept_slot = num_free <= num_jobs + num_reserved
        if num_jobs and num_free > 0 and takes_kept_slot:
            self.leaves_rest_to_gate = True
        # If the script needs more slots than are free, let SLURM refuse it: the limit may have been raised.
        if 0 < num_jobs <= num_free and takes_kept_slot:
            got = f"{describe_limit(limit)}, and the last slot is kept for the run's next controller"
            if num_reserved:
                got += f", and {num_reserved} for a trainer or its samplers"
            raise QueueFullError("SLURM takes no more jobs for now", got=got, tag="may_pass")

    def note_full_queue(self) -> None:
        """Note that the queue is full, so that a gate exits and frees its own slot instead of waiting."""
        if is_controller():
            self.leaves_rest_to_gate = True

    def poll(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """Fit pending launches before a maintenance, and check whether this controller blocks them."""
        pending_launches = [
            launch
            for launch in launches
            if any(job.state == "PENDING" for job in queue.jobs(launch.token) or ())
        ]
        # The jobs of a shared allocation have the same token, so its later jobs list their own token under
        # "after". Skip those jobs, since the first one represents them all.
        representatives = [
            launch
            for launch in pending_launches
            if launch.token not in launch.folder.intent(launch.token).get("after", ())
        ]
        for route, group in group_by_route(representatives, self._site).items():
            with on_cluster(route), contextlib.suppress(SubmissionError):
                self.shortener.update(group, queue)
                if route == self._controller_cluster and is_controller():
                    self._check_waits(group, queue)

    def _check_waits(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """Set ``is_in_the_way`` and record an event if this controller keeps a launch pending."""
        for launch in launches:
            reason = find_wait_reason(queue.jobs(launch.token) or ())
            self._num_polls[launch.token, reason] += 1
            # Each reason of a launch is examined once, when it has been seen often enough.
            is_due = self._num_polls[launch.token, reason] == _BLOCKED_POLLS
            if not is_due or not controllers.is_shared_limit(reason):
                continue
            facts = ClusterFacts()  # the limits may have changed
            script = storage.local_path(storage.join(launch.url, "chunk0.sbatch")).read_text(encoding="utf-8")
            parts = read_requests(script, launch.asked, self._site, facts)
            if why := controllers.explain_wait(reason, self._read_controller_request(facts), parts):
                self.is_in_the_way = True
                name = launch.folder.job.name
                text = f"The controller keeps job {name} waiting ({reason}), since {why}. It becomes a gate."
                details = {"reason": reason, "cause": "controller"}
                event = Event(kind="obstacle", job=name, text=text, key="controller", details=details)
                record_event(launch.folder.run_url, event)


def _describe_problem(problem: LimitProblem) -> str:
    return f"{problem.text}: {problem.fix}"
