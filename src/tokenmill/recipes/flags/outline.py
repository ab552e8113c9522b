"""``RecipeOutline``, a view of a recipe file that finds its jobs by role and its keys by option.

Flags, short keys, the help and completion use it to inspect a recipe without running the passes.
"""

import functools
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.recipes.benchmarks_config import BenchmarksConfig
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.extended_jobs import complete_extended_jobs
from tokenmill.recipes.flags.key_listing import OptionKey, find_job_keys, find_keys
from tokenmill.recipes.flags.standard import StandardOption
from tokenmill.recipes.listed_inputs import describe_reading_job
from tokenmill.recipes.optional_jobs import bypass_jobs, is_optional
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.jobs.tracking import TrackingConfig

MODEL_INPUTS = ("model", "checkpoint", "checkpoints")
"""The names that a recipe's model input may have.

Each recipe keeps the name it has, because the names and identities of its jobs depend on it.
"""
_NON_DATA_INPUTS = (*MODEL_INPUTS, "tokenizer", "teacher", "adapter")


class RecipeOutline:
    """The inputs, jobs and keys of a recipe as it is written.

    A job's entry is imported only when its role or one of its keys is asked for.
    """

    def __init__(self, values: yaml_values.Values) -> None:
        values = complete_extended_jobs(values)
        self.values = values
        self.inputs = read_mapping(values.mapping, "inputs")
        written = read_mapping(values.mapping, "jobs")
        self.jobs = {name: job for name, job in written.items() if isinstance(job, Mapping)}
        self.optional_jobs = [name for name, job in self.jobs.items() if is_optional(job)]
        self._keys_by_job: dict[str, dict[config_values.Path, OptionKey]] = {}

    @property
    def model_input(self) -> str:
        """The name of the input that ``--model`` sets, or "" if there is none."""
        return next((name for name in MODEL_INPUTS if name in self.inputs), "")

    @property
    def data_input(self) -> str:
        """The name of the input that ``--data`` sets: the first that is not a model or tokenizer, or ""."""
        if "data" in self.inputs:
            return "data"
        return next((str(name) for name in self.inputs if name not in _NON_DATA_INPUTS), "")

    @functools.cached_property
    def kinds(self) -> dict[str, JobKind]:
        """The kind of each job."""
        return {name: self._find_kind(name) for name in self.jobs}

    @functools.cached_property
    def _added_readers(self) -> dict[str, Mapping[str, Any]]:
        """The jobs ``read-NAME`` that the loader will add for recipe inputs that are named in a list."""
        sources = [source for job in self.jobs.values() for source in read_mapping(job, "inputs").values()]
        listed = {str(entry) for source in sources if isinstance(source, list) for entry in source}
        readers = dict(map(describe_reading_job, sorted(listed.intersection(self.inputs) - self.jobs.keys())))
        return {name: job for name, job in readers.items() if name not in self.jobs}

    def _find_job(self, name: str) -> Mapping[str, Any] | None:
        return self.jobs.get(name, self._added_readers.get(name))

    def _find_kind(self, job: str) -> JobKind:
        role = role_of_entry(str((self._find_job(job) or {}).get("entry")))
        return JobKind(role=role.name, config_at=role.config_at)

    @functools.cached_property
    def keys(self) -> dict[config_values.Path, OptionKey]:
        """The keys of all jobs, and of the sections that have options."""
        of_jobs = {path: key for name in self.jobs for path, key in self._list_job_keys(name).items()}
        return of_jobs | self._section_keys

    def find_key(self, path: config_values.Path) -> OptionKey | None:
        """Return one of ``keys``, or None. Only the entry of the key's own job is imported."""
        is_of_job = len(path) > 1 and path[0] == "jobs" and self._find_job(path[1]) is not None
        return (self._list_job_keys(path[1]) if is_of_job else self._section_keys).get(path)

    def _list_job_keys(self, job: str) -> dict[config_values.Path, OptionKey]:
        if job not in self._keys_by_job:
            keys = find_job_keys(job, self._find_job(job) or {})
            self._keys_by_job[job] = {key.path: key for key in keys}
        return self._keys_by_job[job]

    @functools.cached_property
    def _section_keys(self) -> dict[config_values.Path, OptionKey]:
        keys = list(find_keys(TrackingConfig, None, ("tracking",)))
        sections = {"benchmarks": BenchmarksConfig, "budget": BudgetConfig, "language": str | tuple[str, ...]}
        for name, hint in sections.items():
            if name in self.values.mapping:
                keys += find_keys(hint, None, (name,))
        return {key.path: key for key in keys}

    def select_jobs(self, role: str) -> list[str]:
        """Return the jobs that have a role, or that belong to one of four groups.

        ``reader`` selects the jobs that read the recipe's data as text, ``last`` those whose outputs no job
        reads, ``training`` all training jobs, and ``*`` all jobs.
        """
        if role == "reader":
            sources = {name: read_mapping(job, "inputs").values() for name, job in self.jobs.items()}
            readers = [name for name in self.jobs if self.data_input in sources[name]]
            # The rows of a fine-tuning have no single text.
            readers = [name for name in readers if self._find_kind(name).role != "examples"]
            return [*readers, *self._added_readers]
        if role == "last":
            jobs = bypass_jobs(self.jobs, self.optional_jobs)  # optional jobs may not run
            read_sources: list[str] = []
            for job in jobs.values():
                for source in read_mapping(job, "inputs").values():
                    read_sources += map(str, source if isinstance(source, list) else [source])
            return [name for name in jobs if not any(port.startswith(f"{name}.") for port in read_sources)]
        if role == "training":
            return [name for name, kind in self.kinds.items() if kind.is_training]
        return [name for name, kind in self.kinds.items() if role in ("*", kind.role)]

    def find_targets(self, option: StandardOption, only: Collection[str] = ()) -> list[config_values.Path]:
        """Return the keys that a standard option sets in this recipe.

        If the option fits several jobs and some of them are in ``only``, just those are used.
        """
        # Each candidate is either ROLE:NAME,NAME for an option of jobs, or a full key. The first that fits is
        # used.
        for candidate in option.keys.split():
            role, _, names = candidate.rpartition(":")
            if not role and self.find_key(tuple(names.split("."))):
                return [tuple(names.split("."))]
            jobs = self.select_jobs(role) if role else []
            jobs = [job for job in jobs if job in only] or jobs
            if found := [path for job in jobs if (path := self._find_in_job(job, names.split(",")))]:
                return found
        return []

    def is_written(self, path: config_values.Path) -> bool:
        """Return whether the recipe has a value for a key."""
        mapping: Mapping[str, Any] = self.values.mapping
        for key in path[:-1]:
            mapping = read_mapping(mapping, key)
        return path[-1] in mapping

    def _find_in_job(self, job: str, names: Sequence[str]) -> config_values.Path:
        """Return the path of the first of ``names`` that is an option of a job, or an empty path.

        A name that ends in ``?`` matches only if the recipe has a value for it.
        """
        for name in names:
            for prefix in ("config", self._find_kind(job).options_key):
                path = ("jobs", job, *f"{prefix}.{name}".removesuffix("?").split("."))
                if name.endswith("?") and not self.is_written(path):
                    continue
                parent = self.find_key(path[:-1])
                if self.find_key(path) or (parent and parent.is_open):
                    return path
        return ()
