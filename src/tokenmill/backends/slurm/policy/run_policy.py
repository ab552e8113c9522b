"""Applies the limits of a site's clusters to the run of one driver.

A cluster that does not answer has no limits here: the driver waits for it, and SLURM has the last word.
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
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.reasons import find_wait_reason
from tokenmill.executors.waiting.submissions import QueueAnswer
from tokenmill.run_folder.files.events import Event, record_event, warn_once
from tokenmill.run_folder.jobs.job import Job, Resources

__all__: list[str] = []

_BLOCKED_POLLS = 5
"""Polls with the same reason before a controller leaves; the driver has sent its own alert by then."""
_STANDBY_SLOTS = 3
"""Free slots with which a standby is queued: its own, one for work, and one for the next controller."""


class RunPolicy:
    """The ``LimitPolicy`` of SLURM.

    Args:
        site: the site, with all its sections.
        facts: returns the cached facts of the current cluster, which ``on_cluster`` selects.
        controller_header: returns the flags of a controller job, as lines of a script.
    """

    def __init__(
        self, site: Site, facts: Callable[[], ClusterFacts], controller_header: Callable[[], str]
    ) -> None:
        self._site = site
        self._facts = facts
        self._controller_header = controller_header
        self._route = site.for_controller().cluster
        self._shorteners: dict[ClusterFacts, JobShortener] = {}
        self._waits: Counter[tuple[str, str]] = Counter()
        self.site_file = Place(f"site {site.name}")
        self.keeps_slot = controllers.is_controller()
        self.leaves_rest_to_gate = False
        self.is_in_the_way = False

    @property
    def shortener(self) -> JobShortener:
        """The shortener of the current cluster, which ``on_cluster`` selects."""
        facts = self._facts()
        return self._shorteners.setdefault(facts, JobShortener(self._site, facts))

    def _find_problems(self, jobs: Sequence[Job]) -> list[LimitProblem]:
        groups = group_by_route(jobs, self._site)
        problems = find_unknown_clusters([*groups, self._site.for_controller().cluster], self.site_file)
        for route, group in groups.items():
            # Bypass the cache, or the empty answers of an outage would shape later submissions.
            with on_cluster(route), contextlib.suppress(SubmissionError):
                facts = ClusterFacts()
                problems += find_access_problems(group, self._site, facts, self.site_file)
                problems += filter(None, [find_size_problem(job, self._site, facts) for job in group])
                problems += filter(None, [find_gpu_problem(job, self._site, facts) for job in group])
                timed = [fit_default_time(job, self._site, facts) for job in group]
                problems += find_problems(timed, self._site, facts)
                problems += find_partner_problems(group, self._site, facts)
                problems += filter(None, [find_width_problem(job, self._site, facts) for job in group])
        return problems

    def describe_problems(self, jobs: Sequence[Job]) -> list[str]:
        """As ``LimitPolicy.describe_problems``."""
        return [f"{each.text}: {each.fix}" for each in self._find_problems(jobs)]

    def admit(self, jobs: Sequence[Job]) -> list[str]:
        """As ``LimitPolicy.admit``."""
        problems = self._find_problems(jobs)
        if final := [each for each in problems if each.is_final]:
            raise SubmissionError(
                "the job can never start",
                where=f"site {self._site.name}; nothing was submitted",
                got="\n       ".join(each.text for each in final),
                fix="\n       ".join(dict.fromkeys(each.fix for each in final)),
            )
        return [f"{each.text}: {each.fix}" for each in problems]

    def choose_cores(self, job: Job) -> int:
        """As ``LimitPolicy.choose_cores``."""
        with on_cluster(find_route(job, self._site)):
            return choose_cores(job, self._site, self._facts())

    def fit_default_time(self, job: Job) -> Job:
        """As ``LimitPolicy.fit_default_time``."""
        with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
            return fit_default_time(job, self._site, self._facts())
        return job

    def find_ceiling(self, job: Job) -> TaskCeiling:
        """As ``LimitPolicy.find_ceiling``."""
        site = self._site.for_job(job.resources)
        seconds = seconds_of(str(site.flags.get("time", "")))
        ceiling = TaskCeiling(
            is_memory_fixed=fixes_memory(site, has_gpus=job.resources.gpus > 0),
            seconds=seconds,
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
            if share := find_fixed_share(parts_of(job.resources)[0], site, facts):
                ceiling = replace(ceiling, memory_bytes=share, is_memory_fixed=True)
            limit = find_time_limit(job, self._site, facts)
            is_lifted = seconds < math.inf and has_reservation(job, self._site)
            if limit and 60 * limit.value < seconds and not is_lifted:
                ceiling = replace(ceiling, seconds=60 * limit.value, time_source=limit.source)
        return ceiling

    def count_nodes(self, job: Job) -> int:
        """As ``CountsNodes.count_nodes``."""
        asked = job.resources
        if len(asked.parts) > 1:
            return len(asked.parts)
        with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
            return count_needed_nodes(asked, self._site, self._facts()) - asked.spare_nodes
        return 0

    def should_check_hours(self, jobs: Sequence[Job]) -> bool:
        """As ``LimitPolicy.should_check_hours``."""
        parts = []
        for job in () if controllers.is_controller() else jobs:
            with on_cluster(find_route(job, self._site)), contextlib.suppress(SubmissionError):
                parts += find_smallest_request(job, self._site, self._facts())
        return any(place.select("budget") for part in parts for place in part.places.values())

    def check_hours(self, uses: Sequence[tuple[Job, str, float]]) -> list[str]:
        """As ``LimitPolicy.check_hours``."""
        by_cluster: dict[str, list[TresRequest]] = {}
        for job, script, seconds in uses:
            name = find_route(job, self._site)
            with on_cluster(name), contextlib.suppress(SubmissionError):
                parts = read_requests(script, job.resources, self._site, self._facts())
                by_cluster.setdefault(name, []).extend(replace(each, minutes=seconds / 60) for each in parts)
        return [line for parts in by_cluster.values() for line in describe_shortfalls(parts)]

    def find_missing_hours(self, launch: Launch) -> str:
        """As ``LimitPolicy.find_missing_hours``."""
        path = storage.local_path(storage.join(launch.url, "chunk0.sbatch"))
        with on_cluster(find_route(launch, self._site)), contextlib.suppress(SubmissionError, OSError):
            facts = self._facts()
            parts = read_requests(path.read_text(encoding="utf-8"), launch.asked, self._site, facts)
            return describe_missing_hours(parts, facts)
        return ""

    def _controller(self, facts: ClusterFacts) -> TresRequest:
        return read_requests(self._controller_header(), None, self._site, facts)[0]

    def choose_controller(self, kind: str, jobs: Sequence[Job]) -> str:
        """As ``LimitPolicy.choose_controller``."""
        if kind != "job" or self.is_in_the_way:
            return "gate"
        neighbours = group_by_route(jobs, self._site).get(self._route, [])
        section = f"write controllers: {{partition: NAME, qos: NAME}} in site {self._site.name}"
        with on_cluster(self._route), contextlib.suppress(SubmissionError):
            facts = self._facts()
            if conflict := controllers.find_conflict(self._controller(facts), neighbours, self._site, facts):
                warn_once(
                    f"the controller becomes a gate, which runs only between jobs: {conflict}. "
                    f"To give it a place with other limits, {section}"
                )
                return "gate"
            if node_size(self._site.for_controller(), facts, Resources()).is_whole:
                warn_once(
                    "the controller needs one core, but holds a whole node for as long as the run lasts. "
                    f"Use --controller gate, or for shared nodes {section}"
                )
        return "job"

    def check_controller(self, kind: str) -> None:
        """As ``LimitPolicy.check_controller``."""
        faults: list[str] = []
        with on_cluster(self._route), contextlib.suppress(SubmissionError):
            facts = ClusterFacts()
            if facts.partitions:
                faults = controllers.find_faults(self._controller(facts), self._site)
        if not faults:
            return
        change = "write controllers: {partition: NAME, qos: NAME}"
        if self._site.max_queued_jobs == 1:  # it counts the jobs of every partition
            change = "raise max_queued_jobs"
        fix = (
            f"{change} in site {self._site.name}, or leave out --controller and --detach and keep the "
            "command running"
        )
        if kind != "process":
            raise SubmissionError(
                "no controller can work here", where=f"--controller {kind}", got=faults[0], fix=fix
            )
        warn_once(f"no gate can continue this run, since {faults[0]}: {fix}")

    def has_room_for_standby(self) -> bool:
        """Return whether a standby leaves enough of the queue; raises SubmissionError without an answer."""
        facts = self._facts()
        limit = controllers.find_queue_limit(self._controller(facts))
        return controllers.count_free_slots(limit, facts) >= _STANDBY_SLOTS

    def can_defer(self, launch: Launch) -> bool:
        """Return whether a launch waits for parents, and no trainer or sampler waits for it."""
        return bool(launch.after) and launch.folder.job.name not in launch.partner_slots

    def keep_slots(self, script: str, launch: Launch, chunk: LaunchChunk) -> None:
        """As ``keep_slot``, but a trainer and its samplers come before the gate and before jobs that wait."""
        others = dict(launch.partner_slots)
        is_awaited = bool(others.pop(launch.folder.job.name, 0))
        # One sampler can do the parts of all, so a wider array is halved before it takes the gate's slot.
        if is_awaited and chunk.number == 0 and (launch.folder.job.layout == "gang" or chunk.num_tasks == 1):
            self._check_stated_room(script, launch.asked)
            return
        self.keep_slot(script, launch.asked, sum(others.values()) if chunk.segment or launch.after else 0)

    def _check_stated_room(self, script: str, resources: Resources) -> None:
        """Raise ``QueueFullError`` beyond the site's ``max_queued_jobs``.

        A centre's plugin would refuse such a job in words of its own, which do not show that waiting helps.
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
        """Raise ``QueueFullError`` if a script would take the next controller's slot, or a reserved one."""
        self._check_stated_room(script, resources)
        if not self.keeps_slot or find_route(resources, self._site) != self._route:
            return
        facts = self._facts()
        try:
            limit = controllers.find_queue_limit(self._controller(facts))
            # With two slots a controller has no successor, but requeues itself.
            if limit is None or limit.value <= (2 if controllers.is_controller() else 1):
                return
            num_free = controllers.count_free_slots(limit, facts)
            parts = read_requests(script, resources, self._site, facts)
        except SubmissionError:
            return
        num_jobs = sum(part.num_jobs for part in parts if part.counts_towards(limit))
        if num_jobs and 0 < num_free <= num_jobs + num_reserved:
            self.leaves_rest_to_gate = True
        # SLURM itself refuses more than are free, unless the limit was raised meanwhile.
        if 0 < num_jobs <= num_free <= num_jobs + num_reserved:
            got = f"{describe_limit(limit)}, and the last is kept for the run's next controller"
            if num_reserved:
                got += f", and {num_reserved} for a trainer or its samplers"
            raise QueueFullError("SLURM takes no more jobs for now", got=got, tag="may_pass")

    def note_full_queue(self) -> None:
        """Let a gate end instead of waiting for room, of which it holds a part itself."""
        if controllers.is_controller():
            self.leaves_rest_to_gate = True

    def poll(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        """As ``LimitPolicy.poll``."""
        waiting = [
            each for each in launches if any(job.state == "PENDING" for job in queue.jobs(each.token) or ())
        ]
        # The first job of a shared allocation stands for all.
        waiting = [
            each for each in waiting if each.token not in each.folder.intent(each.token).get("after", ())
        ]
        for route, group in group_by_route(waiting, self._site).items():
            with on_cluster(route), contextlib.suppress(SubmissionError):
                self.shortener.update(group, queue)
                if route == self._route and controllers.is_controller():
                    self._check_waits(group, queue)

    def _check_waits(self, launches: Sequence[Launch], queue: QueueAnswer) -> None:
        for launch in launches:
            reason = find_wait_reason(queue.jobs(launch.token) or ())
            self._waits[launch.token, reason] += 1
            if self._waits[launch.token, reason] != _BLOCKED_POLLS or not controllers.is_shared_limit(reason):
                continue
            facts = ClusterFacts()  # the limits may have changed
            script = storage.local_path(storage.join(launch.url, "chunk0.sbatch")).read_text(encoding="utf-8")
            parts = read_requests(script, launch.asked, self._site, facts)
            if why := controllers.explain_wait(reason, self._controller(facts), parts):
                self.is_in_the_way = True
                name = launch.folder.job.name
                text = f"The controller keeps job {name} waiting ({reason}), since {why}. It becomes a gate."
                details = {"reason": reason, "cause": "controller"}
                event = Event(kind="obstacle", job=name, text=text, key="controller", details=details)
                record_event(launch.folder.run_url, event)
