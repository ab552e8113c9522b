"""Load all members of a sweep, and merge them into one recipe, for ``recipes.loading``.

Each member is the recipe with one combination of values as overrides, and goes through all passes. So a sweep
takes every key that ``--set`` takes, and references, budgets and benchmarks follow the values. An override
may also name a single copy of a job, such as ``jobs.train-seed1``. Its member is then loaded again with that
override.
"""

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.values import Place, unknown
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes.building import build_job, with_added_jobs
from tokenmill.recipes.custom_filter import FILTER_JOB
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.sweep.gathering import add_gathering_jobs, find_gathering_jobs
from tokenmill.recipes.sweep.merging import Member, MergedMembers
from tokenmill.recipes.sweep.metric import check_metric
from tokenmill.recipes.sweep.section import SweepSection, split_by_job
from tokenmill.run_folder.jobs.job import Recipe

Read = Callable[[Sequence[str]], RecipeDraft]
Finish = Callable[[RecipeDraft], Recipe]


def load_sweep(
    section: SweepSection, values: yaml_values.Values, overrides: Sequence[str], read: Read, finish: Finish
) -> Recipe:
    """Load all members of a sweep, and return them as one merged recipe.

    Args:
        section: the sweep.
        values: the recipe's file without the section ``sweep``.
        overrides: these apply to all members, except for those that name one copy, as ``jobs.train-seed1.…``.
        read: returns the draft of the recipe's file with the given overrides.
        finish: takes a draft through the passes, and builds it.

    Raises:
        ConfigError: a member is wrong, or two members are the same.
        InputError: an input of a member is missing.
    """
    written = _as_written(values)
    job_overrides = [part for override in overrides for part in split_by_job(override)]
    copy_overrides = [part for part in job_overrides if _may_name_copy(part.path, section, written)]
    common_overrides = [part for part in job_overrides if part not in copy_overrides]
    loader = _MemberLoader(section, common_overrides, read, finish, find_gathering_jobs(written))
    members = list(itertools.product(*(range(len(axis.choices)) for axis in section.axes)))
    merged = MergedMembers(section, {member: loader.load(member) for member in members})
    # Overrides that connect a job to a copy are applied after the merge. The others reload the copy's member.
    by_copy: dict[str, list[Override]] = {}
    rewirings = []
    for override in copy_overrides:
        name = override.path[1]
        if name not in merged.copies:
            raise unknown("job", name, {*merged.copies, *written.jobs}, override.origin)
        if _reads_copy(override, merged.copies.keys() - written.jobs.keys()):
            rewirings.append(override)
        else:
            by_copy.setdefault(name, []).append(override)
    # Only the copy is taken from a reloaded member, since a job that refers to its values may be shared.
    overridden = {}
    for name, overrides_of_copy in by_copy.items():
        origin, member = merged.copies[name]
        reloaded = loader.load_copy(name, origin, member, overrides_of_copy)
        overridden[name] = (reloaded, list(map(_format_below_job, overrides_of_copy)))
    recipe = merged.build_recipe(overridden)
    check_metric(section, recipe)
    recipe = _rewire(recipe, rewirings, values.place)
    _, gathering_draft = loader.read(members[0])
    return add_gathering_jobs(recipe, gathering_draft)


class _MemberLoader:
    """Loads the members of a sweep, and points their errors to where the user wrote the swept value."""

    def __init__(
        self,
        section: SweepSection,
        overrides: Sequence[Override],
        read: Read,
        finish: Finish,
        gathering: set[str],
    ) -> None:
        self._section = section
        self._overrides = overrides
        self._read = read
        self._finish = finish
        # These remain gathering jobs even if an override replaces their JOB-* with names.
        self._gathering = gathering

    def read(self, member: Member, more: Sequence[Override] = ()) -> tuple[RecipeDraft, RecipeDraft]:
        """Return the draft of a member's jobs, and that of the jobs which gather all members."""
        swept_overrides = [
            axis.choices[index].override for axis, index in zip(self._section.axes, member, strict=True)
        ]
        draft = self._read([*self._overrides, *swept_overrides, *more])
        gathering = self._gathering | find_gathering_jobs(draft)
        return _with_jobs(draft, draft.jobs.keys() - gathering), _with_jobs(draft, gathering)

    def load(self, member: Member, more: Sequence[Override] = ()) -> Recipe:
        """Return the recipe of a member."""
        try:
            return self._finish(self.read(member, more)[0])
        except (ConfigError, InputError) as error:
            raise _with_location(error, self._locate_error(error.where, member)) from None

    def load_copy(self, name: str, origin: str, member: Member, own: Sequence[Override]) -> Recipe:
        """Return the recipe of a member whose job ``origin`` has the overrides of its copy ``name``."""
        try:
            return self.load(
                member, [override.with_path(("jobs", origin, *override.path[2:])) for override in own]
            )
        except (ConfigError, InputError) as error:
            raise _with_location(error, error.where.replace(f"jobs.{origin}.", f"jobs.{name}.")) from None

    def _locate_error(self, where: str, member: Member) -> str:
        """Rewrite an error's location to name the swept key's line or ``--sweep`` option, or the member."""
        source = self._section.place.source
        chosen = [(axis, axis.choices[index]) for axis, index in zip(self._section.axes, member, strict=True)]
        for axis, choice in chosen:
            typed = choice.override.origin
            if typed in where:
                return where.replace(typed, axis.origin if source in where else f"{source} {axis.origin}")
        if not any(member):  # an error of the first member may be common to all members
            return where
        values = ", ".join(f"{axis.key}={choice.shown}" for axis, choice in chosen)
        return f"{where}, in the sweep member {values}"


def _format_below_job(override: Override) -> str:
    """Return an override of a copy as the sweep's record has it, without ``jobs.NAME``."""
    return str(override.with_path(override.path[2:]))


def _with_location(error: ConfigError | InputError, where: str) -> Exception:
    """Return a copy of an error with another location."""
    return type(error)(error.what, where=where, expected=error.expected, got=error.got, fix=error.fix)


def _as_written(values: yaml_values.Values) -> RecipeDraft:
    """Return the jobs of a file unchecked, since their references may need the overrides."""
    jobs = values.mapping.get("jobs")
    named = jobs.items() if isinstance(jobs, Mapping) else ()
    return RecipeDraft(
        jobs={name: job for name, job in named if isinstance(job, Mapping)},
        inputs={},
        place=values.place,
        benchmarks=values.mapping.get("benchmarks"),
    )


def _with_jobs(draft: RecipeDraft, names: Collection[str]) -> RecipeDraft:
    return replace(draft, jobs={name: job for name, job in draft.jobs.items() if name in names})


def _may_name_copy(path: config_values.Path, section: SweepSection, written: RecipeDraft) -> bool:
    """Return whether an override may name a sweep's copy of a job, such as ``train-seed1``.

    This requires a job name that is not in the file. If the section ``benchmarks`` may add jobs, the name
    must also contain a label of the sweep.
    """
    if path[0] != "jobs" or len(path) < 2 or path[1] in (*written.jobs, FILTER_JOB):
        return False
    if written.benchmarks is None:
        return True
    labels = [choice.label for axis in section.axes for choice in axis.choices]
    return any(f"-{label}-" in f"{path[1]}-" for label in labels)


def _reads_copy(override: Override, copies: Collection[str]) -> bool:
    """Return whether an override makes a job read or wait for a swept copy, such as ``train-seed1``.

    Such a name exists only after the members are merged.
    """
    if override.path[2:3] not in (("inputs",), ("after",)):
        return False
    sources = override.value
    if isinstance(sources, Mapping):
        sources = sources.values()
    elif not isinstance(sources, list):
        sources = [sources]
    return any(str(source).partition(".")[0] in copies for source in sources)


def _rewire(recipe: Recipe, overrides: Sequence[Override], place: Place) -> Recipe:
    """Return the merged recipe with overrides of the ``inputs`` and the ``after`` of its jobs."""
    if not overrides:
        return recipe
    edges = {job.name: {"inputs": dict(job.inputs), "after": list(job.after)} for job in recipe.jobs}
    changed = yaml_values.override(yaml_values.Values({"jobs": edges}, place), overrides)
    jobs = []
    for job in recipe.jobs:
        job_values = {"entry": job.entry, **changed.mapping["jobs"][job.name]}
        built = build_job(job.name, job_values, changed.place.at("jobs", job.name))
        jobs.append(replace(job, inputs=built.inputs, after=built.after))
    return with_added_jobs(
        replace(recipe, jobs=tuple(jobs)), RecipeDraft(jobs={}, inputs={}, place=changed.place)
    )
