"""``RecipeDraft``, a recipe whose file has been read but whose jobs are not built yet.

Loading rewrites a recipe in *passes*. Each pass is a function that takes a draft and returns a changed copy.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import Place
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.executors.references.finder import HOME
from tokenmill.run_folder.jobs.budget import BudgetSplit
from tokenmill.run_folder.jobs.job import Recipe, Result
from tokenmill.run_folder.jobs.ports import is_built_in, role_of_entry

JobValues = Mapping[str, Any]
"""A job's values as written in a recipe file, without defaults and not yet checked."""
Jobs = Mapping[str, JobValues]
Inputs = Mapping[str, str | Sequence[str] | None]
"""The paths of each recipe input, by its name; None for a required input that is not given."""


@dataclass(frozen=True, kw_only=True)
class RecipeDraft:
    """The unchecked jobs and inputs of a recipe, with the context that a pass needs to rewrite them."""

    jobs: Jobs
    inputs: Inputs
    place: Place
    """The recipe's file, with the line or the override from which each value comes."""
    need_inputs: bool = True
    """Whether the inputs must exist. If not, passes skip remote inputs, unless ``is_for_estimate`` is set."""
    begun_run: str = ""
    """The URL of the run for which the recipe is loaded, if that run already exists."""
    released_texts: Mapping[str, Result] = field(default_factory=dict)
    """Deleted results of earlier runs that count as present; see ``recipes.corpus.released_texts``."""
    is_for_estimate: bool = False
    """Whether to read the given remote models and runs for their sizes, even without ``need_inputs``."""
    name: str = ""
    tracking: Mapping[str, Any] | None = None
    secrets: Mapping[str, str] = field(default_factory=dict)
    data_input: str = ""
    """The name of the recipe input that ``--data`` sets."""
    optional_inputs: frozenset[str] = frozenset()
    """Inputs that are an empty list in the file, and so may stay without paths."""
    overrides: tuple[Override, ...] = ()
    """Every ``--set``, with its full key."""
    pending_overrides: tuple[Override, ...] = ()
    """The overrides that are not applied yet, because they name a job that a pass has yet to add."""
    flags_by_key: Mapping[str, str] = field(default_factory=dict)
    """The recipe's own flags that set one key each, such as ``--threshold``, for the fixes of errors."""
    benchmarks: Mapping[str, Any] | None = None
    """The section ``benchmarks``, if the recipe has one."""
    budget: Mapping[str, Any] | None = None
    """The section ``budget``, if the recipe has one."""
    new_tokens: Mapping[str, Any] | None = None
    """The section ``new_tokens``, if the recipe has one."""
    language: str | tuple[str, ...] | None = None
    """The option ``language``: one language or several, as they were typed."""
    crawl_yield: float = 1.0
    """The amount of Common Crawl text in the recipe's languages, as a multiple of its English text."""
    budget_split: BudgetSplit | None = None
    """The planned time of each stage, once the budget is applied."""
    jobs_with_references: Jobs = field(default_factory=dict)
    """The jobs of the file before their ``${jobs.…}`` references were resolved."""
    late_checks: tuple[Callable[[Recipe], None], ...] = ()
    """Checks that a pass cannot make itself, because they need the finished recipe."""

    def __post_init__(self) -> None:
        for name in ("overrides", "pending_overrides"):  # a user's program may give them as text
            object.__setattr__(self, name, tuple(parse_overrides(getattr(self, name))))

    def may_read(self, url: str) -> bool:
        """Return whether a pass may list or open the path of an input."""
        return self.need_inputs or self.is_for_estimate or storage.is_local(url)

    def inputs_of(self, job: str) -> Mapping[str, str]:
        """Return the source of each input of a job: a recipe input, or ``job.port``.

        An ``inputs`` value that is not a mapping counts as empty here. It is rejected later, when the job is
        built.
        """
        inputs = self.jobs[job].get("inputs")
        return inputs if isinstance(inputs, Mapping) else {}

    def sources_of(self, key: str) -> set[str]:
        """Return the sources that any job reads as its input ``key``."""
        return {str(self.inputs_of(job)[key]) for job in self.jobs if key in self.inputs_of(job)}

    def is_built_in_for(self, job: str, role: str) -> bool:
        """Return whether a job has this role and a built-in entry, so that its options are known."""
        return is_built_in(str(self.jobs[job].get("entry"))) and self.role_of(job) == role

    def role_of(self, job: str) -> str:
        """Return the role that a job's entry declares, or an empty string if it declares none."""
        return role_of_entry(str(self.jobs[job].get("entry"))).name

    def with_job(self, name: str, values: JobValues) -> "RecipeDraft":
        """Return the draft with the job ``name`` replaced, or appended if it is new."""
        return replace(self, jobs={**self.jobs, name: values})

    def with_input(self, name: str, paths: str | Sequence[str] | None) -> "RecipeDraft":
        """Return the draft with a recipe input replaced or added."""
        return replace(self, inputs={**self.inputs, name: paths})

    def with_paths(self, name: str, paths: Sequence[str]) -> "RecipeDraft":
        """Return the draft with new paths for a recipe input.

        An input that was written as a string stays a string if there is exactly one new path.
        """
        value = self.inputs[name]
        if tuple(paths) == paths_of(value):
            return self
        return self.with_input(name, paths[0] if isinstance(value, str) and len(paths) == 1 else tuple(paths))

    def without_input(self, name: str) -> "RecipeDraft":
        """Return the draft without a recipe input."""
        return replace(self, inputs={key: paths for key, paths in self.inputs.items() if key != name})

    def rewired(self, job: str, sources: Mapping[str, str]) -> "RecipeDraft":
        """Return the draft with the given inputs of a job added, or connected to other sources."""
        if not sources:
            return self
        return self.with_job(job, {**self.jobs[job], "inputs": {**self.inputs_of(job), **sources}})


def is_shipped(source: str) -> bool:
    """Return whether a recipe's file came with tokenmill, so that its values are not the user's."""
    return source.startswith(f"{HOME / 'configs'}/")


def paths_of(value: str | Sequence[str] | None) -> tuple[str, ...]:
    """Return the paths of a recipe input, which may be written as one path or as a list.

    >>> paths_of("a.jsonl"), paths_of(["a", "b"]), paths_of(None)
    (('a.jsonl',), ('a', 'b'), ())
    """
    return (value,) if isinstance(value, str) else tuple(value or ())


def read_mapping(parent: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return the mapping under a key. Any other value counts as empty, and is left to the loader's checks."""
    value = parent.get(key)
    return value if isinstance(value, Mapping) else {}
