"""Give a run with ``--earlier`` the cleaning steps of the runs that it continues.

    earlier run                       this run
    a block ``pii`` or ``secrets`` ─► the optional job with that block runs, with the earlier options
    its evaluation sets ────────────► the input ``evaluation_sets``

Otherwise the second month of a corpus would hold the personal data and the test items that the first month
has lost. A value that the command sets wins. This pass runs before the optional jobs are chosen.
"""

import logging
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass

from tokenmill import storage
from tokenmill.config.values import build
from tokenmill.data.filters.pii import PiiConfig
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes.custom_filter import FILTER_BLOCKS
from tokenmill.recipes.draft import RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.recipes.run_documents import CLEANING_STEPS
from tokenmill.run_folder.files.paths import is_run, parse_output
from tokenmill.run_folder.jobs.job import Job, list_blocks
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.reading import folders_of, read_run

_EARLIER = "earlier"
_SETS = "evaluation_sets"
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class _RecordedRun:
    """The recipe that a run has recorded."""

    url: str
    name: str
    jobs: Sequence[Job]
    inputs: Mapping[str, Sequence[str]]

    @property
    def evaluation_sets(self) -> list[str]:
        """The files with the items against which the run was decontaminated."""
        indexers = [job for job in self.jobs if job.kind.role == "benchmark_index"]
        sources = [source for job in indexers for source in job.inputs.values()]
        return [url for source in sources for url in self.inputs.get(source, ())]

    def has_step(self, step: str) -> bool:
        """Return whether the run has one of ``CLEANING_STEPS``."""
        if step == "decontaminate":
            return bool(self.evaluation_sets)
        return any(list_blocks(job.config, step) for job in self.jobs)


def inherit_cleaning(draft: RecipeDraft) -> RecipeDraft:
    """Turn on the cleaning steps that the runs in the input ``earlier`` have had.

    Raises:
        ConfigError: the recipe does not have such a step.
        InputError: an earlier run's evaluation set is gone.
    """
    if not draft.need_inputs or any(_EARLIER in draft.inputs_of(job).values() for job in draft.jobs):
        return draft
    own_run = _read_recorded(draft.begun_run) if draft.begun_run else None
    given_sets = paths_of(draft.inputs.get(_SETS))
    for text in paths_of(draft.inputs[_EARLIER]):
        output = None if is_run(text) else parse_output(text)
        url = storage.absolute(output.run_url if output else text).rstrip("/")
        if not text or not is_run(url):  # a later pass reports it
            continue
        earlier = _read_recorded(url)
        for step in filter(earlier.has_step, CLEANING_STEPS):
            if own_run and _has_begun_without(own_run, earlier, step):
                continue
            # A command that names only the signatures asks for a comparison, and not for the same corpus.
            if not _offers(draft, step) and output is None:
                _refuse_missing_step(draft, earlier, step)
            if step != "decontaminate":
                draft = _with_block(draft, earlier, step)
            elif _SETS in draft.inputs and not given_sets:
                draft = _with_evaluation_sets(draft, earlier)
    return draft


def _read_recorded(url: str) -> _RecordedRun:
    recipe = read_run(url)["recipe"]
    jobs = [folder.job for folder in folders_of(url).values()]
    return _RecordedRun(url=url, name=recipe["name"], jobs=jobs, inputs=recipe["inputs"])


def _has_begun_without(run: _RecordedRun, earlier: _RecordedRun, step: str) -> bool:
    """Return whether a run already continues ``earlier`` without a step, and so keeps its recorded jobs."""
    continued = (result.rpartition(":")[0] for result in run.inputs.get(_EARLIER, ()))
    return earlier.url in continued and not run.has_step(step)


def _offers(draft: RecipeDraft, step: str) -> bool:
    """Return whether a recipe has a job for a step, which may be optional."""
    if step == "decontaminate":
        return _SETS in draft.inputs or any(draft.role_of(job) == "decontamination" for job in draft.jobs)
    return any(list_blocks(job.get("config"), step) for job in draft.jobs.values())


def _refuse_missing_step(draft: RecipeDraft, earlier: _RecordedRun, step: str) -> None:
    """Raise ConfigError, or only warn if the command replaces the list of blocks that had the step."""
    cleaning_jobs = (job.name for job in earlier.jobs if list_blocks(job.config, step))
    # ``--filter`` sets a list of blocks too, but the user does not write that list.
    keys = {("jobs", name, "config", "blocks") for name in cleaning_jobs} - {FILTER_BLOCKS}
    if any(override.path in keys for override in draft.overrides):
        _log.warning(
            "warning: %s had %s, but the blocks of this command leave it out",
            earlier.url,
            CLEANING_STEPS[step],
        )
        return
    saving = [job for job in earlier.jobs if job.kind.role == "minhash" or job.config.get("save_signatures")]
    signatures = f"{earlier.url}:{saving[0].name if saving else 'JOB'}.signatures"
    raise ConfigError(
        f"the earlier run had {CLEANING_STEPS[step]}, but this recipe has no such step",
        where=earlier.url,
        fix=f"continue the corpus with the recipe {earlier.name}; or, to drop only its duplicates and leave "
        f"the new data uncleaned: --{_EARLIER} {shlex.quote(signatures)}",
    )


def _with_block(draft: RecipeDraft, earlier: _RecordedRun, kind: str) -> RecipeDraft:
    """Turn on the optional jobs that have a block of this kind, unless the command sets their ``when``."""
    for name, job in draft.jobs.items():
        if not list_blocks(job.get("config"), kind):
            continue
        typed_keys = {key for keys, _ in find_job_overrides(draft, name) for key in keys}
        if job.get("when") is False and "when" not in typed_keys:
            draft = draft.with_job(name, {**job, "when": True})
            _log.warning("%s is inherited from %s", CLEANING_STEPS[kind], earlier.url)
        if kind == "pii" and is_shipped(draft.place.source) and earlier.name == draft.name:
            draft = _with_pii_options(draft, name, earlier, typed_keys)
    return draft


def _with_pii_options(
    draft: RecipeDraft, name: str, earlier: _RecordedRun, typed_keys: set[str]
) -> RecipeDraft:
    """Copy the options of the block ``pii`` from the earlier job of the same name, except its version."""
    job = draft.jobs[name]
    stored = [block for old in earlier.jobs if old.name == name for block in list_blocks(old.config, "pii")]
    written = list_blocks(job["config"], "pii")
    if len(stored) != 1 or len(written) != 1 or typed_keys & {"kind", "version"}:
        return draft
    earlier_options = asdict(build(PiiConfig, stored[0], earlier.url))
    present_options = asdict(PiiConfig()) | dict(written[0])
    inherited = {
        option: list(value) if isinstance(value, tuple) else value
        for option, value in earlier_options.items()
        if option not in (*typed_keys, "version") and value != present_options[option]
    }
    blocks = [{**block, **inherited} if block is written[0] else block for block in job["config"]["blocks"]]
    return draft.with_job(name, {**job, "config": {**job["config"], "blocks": blocks}})


def _with_evaluation_sets(draft: RecipeDraft, earlier: _RecordedRun) -> RecipeDraft:
    """Add an earlier run's evaluation sets to the input, unless the command has emptied that input."""
    if any(override.path == ("inputs", _SETS) for override in draft.overrides):
        return draft
    for url in earlier.evaluation_sets:
        # A run that has begun may be past its decontamination.
        if not draft.begun_run and not parse_output(url) and not list_input(url):
            raise InputError(
                "an evaluation set of the earlier run was not found",
                where=earlier.url,
                got=url,
                fix=f"name the sets: --evaluation-sets PATH; or do without them: --set 'inputs.{_SETS}=[]'",
            )
    _log.warning("decontamination is inherited from %s", earlier.url)
    sets = dict.fromkeys((*paths_of(draft.inputs[_SETS]), *earlier.evaluation_sets))
    return draft.with_input(_SETS, tuple(sets))
