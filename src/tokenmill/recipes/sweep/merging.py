"""Merge the recipes of a sweep's members into one recipe, in which nothing is computed twice.

``sweep.members`` calls this module. A job or an input *depends* on a swept key if its results differ between
two members that differ only in that key, or if it reads something that depends on the key. It gets one copy
for each combination of values of the keys that it depends on.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from tokenmill.errors import ConfigError
from tokenmill.recipes.sweep.section import SweepSection, short_hash
from tokenmill.run_folder.jobs.budget import BudgetSplit
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sweep import Sweep, SweptJob

Member = tuple[int, ...]
"""A member of a sweep, given as the index of its value on each axis."""
_MAX_NAME = 64


class MergedMembers:
    """The jobs and inputs of all members, with the names that they get in the merged recipe.

    Raises:
        ConfigError: two values of a key give the same jobs.
    """

    def __init__(self, section: SweepSection, recipes: Mapping[Member, Recipe]) -> None:
        self._section = section
        self._recipes = recipes
        # For each member, its jobs and the paths of its inputs, by name.
        self._parts = {member: _list_definitions(recipe) for member, recipe in recipes.items()}
        # For each job and input, the indexes of the axes that it depends on.
        self._axes_of: dict[str, set[int]] = {
            name: set() for definitions in self._parts.values() for name in definitions
        }
        self._find_differences()
        self._inherit_differences()
        self.copies: dict[str, tuple[str, Member]] = {}
        """For each job of the merged recipe: its original name, and the member that it is taken from.

        Of the members that share the job, this is the one that requests the most resources for it.
        """
        order = {job.name: None for recipe in recipes.values() for job in recipe.in_order()}
        for origin in order:
            for member, definitions in self._parts.items():
                if isinstance(definitions.get(origin), Job):
                    self._add_copy(origin, member)

    def name_of(self, origin: str, member: Member) -> str:
        """Return the name that a job or an input of a member has in the merged recipe."""
        axes = sorted(self._axes_of.get(origin, ()))
        name = "-".join([origin, *(self._section.axes[axis].choices[member[axis]].label for axis in axes)])
        if len(name) <= _MAX_NAME:
            return name
        digest = short_hash(name)
        return f"{name[: _MAX_NAME - len(digest) - 1]}-{digest}"

    def build_recipe(self, overridden: Mapping[str, tuple[Recipe, Sequence[str]]]) -> Recipe:
        """Return the merged recipe.

        Args:
            overridden: for each copy that has overrides of its own, its member's recipe with those overrides
                applied, and the overrides.
        """
        jobs = []
        swept = {}
        sources = list(self._recipes.items())
        for name, (origin, member) in self.copies.items():
            recipe, overrides = overridden.get(name, (self._recipes[member], ()))
            if overrides:
                sources.append((member, recipe))
            jobs += [self._rename(job, member) for job in recipe.jobs if job.name == origin]
            if values := self._values_of(origin, member):
                swept[name] = SweptJob(origin=origin, values=values, overrides=tuple(overrides))
        inputs = {
            self.name_of(name, member): paths
            for member, recipe in sources
            for name, paths in recipe.inputs.items()
        }
        first = sources[0][1]
        section = self._section
        return replace(
            first,
            inputs=inputs,
            jobs=tuple(jobs),
            results={path: result for _, recipe in sources for path, result in recipe.results.items()},
            budget=self._with_copies(first.budget) if first.budget else None,
            sweep=Sweep(num_members=len(self._recipes), jobs=swept, metric=section.metric, mode=section.mode),
        )

    def _find_differences(self) -> None:
        """Record for each job and input the axes along which its own definition differs."""
        for axis, member in itertools.product(range(len(self._section.axes)), self._parts):
            current = self._parts[member]
            # Compare the member with each member that differs only by an earlier value on this axis.
            for index in range(member[axis]):
                other = self._parts[(*member[:axis], index, *member[axis + 1 :])]
                different = [name for name in {*current, *other} if current.get(name) != other.get(name)]
                if not different:
                    raise self._same_jobs_error(axis, index, member[axis])
                # A budget gives different time limits to jobs whose results are the same. Such jobs stay
                # shared, unless the swept key is one of theirs, or only resources differ in the whole recipe.
                swept_job_path = self._section.axes[axis].path[:2]
                dependent = [
                    name
                    for name in different
                    if swept_job_path == ("jobs", name)
                    or _select_result_fields(current.get(name)) != _select_result_fields(other.get(name))
                ]
                for name in dependent or different:
                    self._axes_of[name].add(axis)

    def _inherit_differences(self) -> None:
        """Add to each job's axes those of all jobs and inputs that it reads or waits for, transitively."""
        jobs = [job for recipe in self._recipes.values() for job in recipe.in_order()]
        edges = dict.fromkeys((job.name, name) for job in jobs for name in _list_dependencies(job))
        has_grown = True
        while has_grown:
            has_grown = False
            for child, parent in edges:
                inherited = self._axes_of.get(parent, set())
                if not inherited <= self._axes_of[child]:
                    self._axes_of[child] |= inherited
                    has_grown = True

    def _add_copy(self, origin: str, member: Member) -> None:
        """Register a member's job under its merged name, keeping the member with the largest request."""
        name = self.name_of(origin, member)
        known_origin, known_member = self.copies.setdefault(name, (origin, member))
        if known_origin != origin or any(
            known_member[axis] != member[axis] for axis in self._axes_of[origin]
        ):
            raise ConfigError(
                "two jobs of the sweep would have the same name",
                where=str(self._section.place),
                got=name,
                fix="rename the job, or label the values in the section sweep: KEY: {LABEL: VALUE, …}",
            )
        if _request(self._parts[member][origin]) > _request(self._parts[known_member][origin]):
            self.copies[name] = (origin, member)

    def _values_of(self, origin: str, member: Member) -> dict[str, str]:
        axes = self._section.axes
        return {
            axes[axis].key: axes[axis].choices[member[axis]].shown for axis in sorted(self._axes_of[origin])
        }

    def _rename(self, job: Job, member: Member) -> Job:
        """Return a member's job with its own name and all names in it as they are in the merged recipe."""
        inputs = {}
        for key, reference in job.inputs.items():
            source, dot, port = reference.partition(".")
            inputs[key] = self.name_of(source, member) + dot + port
        job = replace(
            job,
            name=self.name_of(job.name, member),
            inputs=inputs,
            after=tuple(self.name_of(name, member) for name in job.after),
        )
        # The config field `partner_at` names the job that runs together with this one, so it is renamed too.
        if field := job.kind.partner_at:
            partner_option = {field: self.name_of(job.config[field], member)}
            job = replace(job, config={**job.config, **partner_option})
        return job

    def _with_copies(self, budget: BudgetSplit) -> BudgetSplit:
        """Return the budget of the first member, whose stages count the time of all copies."""
        stages = tuple(
            replace(stage, jobs=tuple(name for name, copy in self.copies.items() if copy[0] in stage.jobs))
            for stage in budget.stages
        )
        warning = (
            f"this is the budget of the first sweep member; each of the {len(self._recipes)} members has "
            "its own budget"
        )
        return replace(budget, stages=stages, warnings=(*budget.warnings, warning))

    def _same_jobs_error(self, index: int, first: int, second: int) -> ConfigError:
        axis = self._section.axes[index]
        return ConfigError(
            "two values of a sweep produce the same jobs",
            where=f"{self._section.place.source} {axis.origin}",
            got=f"{axis.choices[first].shown} and {axis.choices[second].shown}",
            fix="remove one of them, or sweep a key that a job of this run uses",
        )


def _list_definitions(recipe: Recipe) -> dict[str, object]:
    """Return a recipe's jobs and the paths of its inputs, by name. A job and an input never share a name."""
    return {**recipe.inputs, **{job.name: job for job in recipe.jobs}}


def _select_result_fields(part: object) -> object:
    """Return the fields of a job that affect its results. An input's paths are returned unchanged.

    Resources are left out, except for a gang's number of ranks.
    """
    if not isinstance(part, Job):
        return part
    tasks = part.resources.tasks if part.layout == "gang" else 0
    return part.entry, part.config, part.inputs, part.after, part.layout, part.sharding, tasks


def _request(part: object) -> tuple[int, ...]:
    """Return a job's GPUs, memory and time, for comparing the sizes of requests."""
    if not isinstance(part, Job):
        return ()
    return part.resources.gpus, part.resources.memory_bytes, part.resources.time_seconds


def _list_dependencies(job: Job) -> Iterator[str]:
    """Yield the names of the jobs and recipe inputs that a job reads, waits for or runs together with."""
    yield from (reference.partition(".")[0] for reference in job.inputs.values())
    yield from job.after
    if field := job.kind.partner_at:
        yield job.config[field]
