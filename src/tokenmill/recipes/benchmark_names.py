"""Replace the names of suites and benchmarks in a recipe's inputs with their downloaded files.

    inputs.items=[letters, mine.jsonl] ─────────────────▶ items: the copies of nine benchmarks, mine.jsonl
                                                            shots: the copies of their few-shot rows
                                                            suite: letters

``recipes.stages`` runs this pass. A name may be given in any recipe input that a job reads as ``items``. If a
path of that name exists, the path is used.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill.config import values
from tokenmill.config.values import Place, build, load_entry
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.cache import fetch
from tokenmill.evaluation.tasks.items import list_whole_files
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES
from tokenmill.executors.references.finder import InputFinder, is_bare_name
from tokenmill.recipes.draft import JobValues, RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.run_folder.jobs.job import Piece

_log = logging.getLogger("tokenmill.driver")


def is_name(text: str) -> bool:
    """Return whether a text names a built-in suite or benchmark."""
    return text in SUITES or text in BENCHMARKS


def benchmarks_of(names: Iterable[str], where: str = "") -> list[str]:
    """Expand names of suites and benchmarks into a list of benchmarks, in order and without duplicates.

    >>> benchmarks_of(["piqa", "blimp", "piqa"])
    ['piqa', 'blimp']

    Raises:
        ConfigError: a name is unknown.
    """
    found: list[str] = []
    for name in names:
        if not is_name(name):
            raise values.unknown("suite or benchmark", name, {*SUITES, *BENCHMARKS}, where or name)
        found += SUITES[name].asks if name in SUITES else [name]
    return list(dict.fromkeys(found))


def fetch_named_benchmarks(draft: RecipeDraft) -> RecipeDraft:
    """Replace the names of suites and benchmarks among the inputs with their fetched files.

    A job that evaluates these files also gets the named suite in its config, and the few-shot rows that its
    prompts need.

    Raises:
        ConfigError: one job would evaluate two suites, or its config is wrong.
        InputError: a name is unknown, or a benchmark cannot be fetched.
    """
    for key, value in draft.inputs.items():
        readers = [job for job in draft.jobs if draft.inputs_of(job).get("items") == key]
        names = [text for text in paths_of(value) if readers and is_bare_name(text)]
        if not names:
            continue
        check_names(names, key, draft.place)
        benchmarks = benchmarks_of(names)
        for reader in readers:
            job, options = _with_suite(draft, reader, names)
            draft = draft.with_job(reader, job)
            if options:
                draft = _with_shots(draft, reader, options, benchmarks)
        fetched_files = [fetch(name, rows) for name in benchmarks if (rows := BENCHMARKS[name].rows)]
        other_paths = [text for text in paths_of(value) if text not in names]
        draft = draft.with_input(key, (*fetched_files, *other_paths))
    return draft


def check_names(names: Sequence[str], key: str, place: Place) -> None:
    """Raise InputError unless each name is a suite or benchmark whose files tokenmill can fetch."""
    where = str(place.at("inputs", key))
    known = sorted({*SUITES, *BENCHMARKS})
    for name in names:
        if not is_name(name):
            raise InputError(
                f"the input {key!r} does not exist",
                where=where,
                expected=f"a path, a suite ({', '.join(SUITES)}) or a benchmark",
                got=name,
                fix=values.nearest(name, known)
                or "check the path; `tokenmill evaluate tasks` lists the names",
            )
        benchmarks = benchmarks_of([name])
        if not benchmarks or not all(BENCHMARKS[benchmark].rows for benchmark in benchmarks):
            raise InputError(
                f"{name} has no files that tokenmill can download",
                where=where,
                fix=f"pass the paths of files instead, or run: tokenmill evaluate MODEL --suite {name}",
            )


def _with_suite(
    draft: RecipeDraft, reader: str, names: Sequence[str]
) -> tuple[JobValues, EvaluateConfig | None]:
    """Return the job ``reader`` with the named suite in its config, and its evaluation options.

    The options are None if the job does not evaluate a model.
    """
    job = draft.jobs[reader]
    place = draft.place.at("jobs", reader)
    _, config_class = load_entry(str(job.get("entry")), str(place.at("entry")))
    config_values = job.get("config") or {}
    config = build(config_class, config_values, place.at("config"))
    # The evaluation options are either the whole config, or nested in it under `evaluation`.
    options = getattr(config, "evaluation", config)
    is_evaluation = isinstance(options, EvaluateConfig)
    is_nested = options is not config

    suites = _select_suites(names)
    for name in suites:
        if SUITES[name].harness and not (is_evaluation and options.suite == name):
            fix = f"name only its built-in benchmarks: {' '.join(SUITES[name].asks)}"
            if is_evaluation:
                key = f"jobs.{reader}.config.{'evaluation.' if is_nested else ''}suite"
                fix = (
                    f"to run them all: tokenmill evaluate MODEL --suite {name}; to run only the built-in "
                    f"benchmarks: --set {key}={name}"
                )
            raise ConfigError(
                f"the suite {name} has tasks of lm-evaluation-harness, which this job cannot read",
                where=str(place),
                got=", ".join(SUITES[name].harness),
                fix=fix,
            )
    if not is_evaluation:
        return job, None

    # The shipped recipe `evaluate` sets the default suite in its file, and a suite that is named among the
    # items takes precedence over that default. Any other suite, and one that was set with --set, is kept.
    is_suite_overridden = any(keys[-1:] == ("suite",) for keys, _ in find_job_overrides(draft, reader))
    keeps_configured_suite = options.suite not in ("", DEFAULT) or (is_suite_overridden and options.suite)
    if not suites or keeps_configured_suite:
        return job, options
    if len(suites) > 1:
        raise ConfigError(
            "a job can evaluate only one suite",
            where=str(place.at("inputs", "items")),
            got=", ".join(suites),
            fix="start a run for each suite, or name one suite and additional benchmarks",
        )
    suite = suites[0]
    if options.suite not in ("", suite) and not is_shipped(place.source):
        section = "evaluation." if is_nested else ""
        _log.warning(
            "%s: the input `items` names the suite %s, which is evaluated instead of %s; to keep the "
            "configured suite: --set %s=%s",
            place,
            suite,
            options.suite,
            f"jobs.{reader}.config.{section}suite",
            options.suite,
        )

    # Write the suite into the config. Its `as_chat` applies unless the config has that option already.
    evaluation_values: dict[str, Any] = {"suite": suite}
    if SUITES[suite].as_chat:
        evaluation_values["as_chat"] = True
    evaluation_values |= {
        key: value
        for key, value in _select_evaluation_values(config_values, is_nested).items()
        if key != "suite"
    }
    new_values = {**config_values, "evaluation": evaluation_values} if is_nested else evaluation_values
    new_config = build(config_class, new_values, place.at("config"))
    return {**job, "config": new_values}, getattr(new_config, "evaluation", new_config)


def _select_suites(names: Sequence[str]) -> list[str]:
    """Return the distinct names that mean suites.

    Some names are both a suite and a benchmark. Next to a name that is only a suite, they mean benchmarks.
    """
    suites = [name for name in dict.fromkeys(names) if name in SUITES]
    unambiguous_suites = [name for name in suites if name not in BENCHMARKS]
    return unambiguous_suites or suites


def _select_evaluation_values(config_values: Mapping[str, Any], is_nested: bool) -> Mapping[str, Any]:
    """Return the evaluation options of a job's config, which may be nested under ``evaluation``."""
    return (config_values.get("evaluation") or {}) if is_nested else config_values


def _with_shots(
    draft: RecipeDraft, job: str, options: EvaluateConfig, benchmarks: Sequence[str]
) -> RecipeDraft:
    """Add the few-shot rows that a job's prompts need to its input ``shots``, unless already given."""
    job_inputs = draft.inputs_of(job)
    shots_input = job_inputs.get("shots", f"{job_inputs['items']}-shots")
    # Few-shot rows that are the output of another job are left as they are.
    if "shots" in job_inputs and shots_input not in draft.inputs:
        return draft
    definitions = _list_input_files(draft, job_inputs.get("tasks", ""))
    shots = _list_input_files(draft, shots_input)
    manager = TaskManager(options.suite, options.formats, options.asks, definitions, shots)
    fetched_files = []
    for name in filter(manager.lacks_shots, benchmarks):
        if (publication := BENCHMARKS[name].shots) is None:
            raise ConfigError(
                f"{name} publishes no rows for few-shot examples",
                where=str(draft.place.at("inputs", job_inputs["items"])),
                fix=f"give the job a file {name}.jsonl as its input `shots`, or set num_shots to 0 in `asks`",
            )
        fetched_files.append(fetch(name, publication))
    if not (shots or fetched_files):
        return draft
    return draft.with_input(shots_input, (*paths_of(draft.inputs.get(shots_input)), *fetched_files)).rewired(
        job, {"shots": shots_input}
    )


def _list_input_files(draft: RecipeDraft, key: str) -> list[Piece]:
    """Return the files of a recipe input, or an empty list if the input is not given."""
    urls = InputFinder(True, draft.place).urls(key, draft.inputs[key]) if draft.inputs.get(key) else ()
    return list_whole_files(urls)
