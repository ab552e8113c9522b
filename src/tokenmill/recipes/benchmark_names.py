"""Suites and benchmarks by name, where a recipe takes their files.

    inputs.items=[letters, mine.jsonl] ──with_benchmarks──▶ items: the copies of nine benchmarks, mine.jsonl
                                                            shots: the copies of their few-shot rows
                                                            suite: letters

A name may be given in any recipe input that a job reads as ``items``, unless a path of that name exists.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill import config, values
from tokenmill.config import Place
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.cache import fetch
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES
from tokenmill.executors.inputs.finder import InputFinder, is_bare_name
from tokenmill.executors.inputs.listing import list_input
from tokenmill.executors.job import Piece

__all__ = ["benchmarks_of", "is_name", "with_benchmarks"]

_Job = Mapping[str, Any]
_Inputs = Mapping[str, str | Sequence[str] | None]
_log = logging.getLogger("tokenmill.driver")


def is_name(text: str) -> bool:
    """Whether a text names a built-in suite or benchmark."""
    return text in SUITES or text in BENCHMARKS


def benchmarks_of(names: Iterable[str], where: str = "") -> list[str]:
    """Benchmarks of suites and benchmarks, in order, each once.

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


def with_benchmarks(
    jobs: Mapping[str, _Job], inputs: _Inputs, place: Place
) -> tuple[dict[str, _Job], dict[str, Any]]:
    """Jobs and inputs of a recipe, with the fetched files in place of names.

    A job that evaluates them gets the suite that is named, and the few-shot rows that its prompts need.

    Raises:
        ConfigError: one job would evaluate two suites, or its config is wrong.
        InputError: a name is unknown, or a benchmark cannot be fetched.
    """
    new_jobs, new_inputs = dict(jobs), dict(inputs)
    readers = {name: str(_inputs_of(job).get("items")) for name, job in jobs.items()}
    for key, value in inputs.items():
        names = [text for text in _texts(value) if key in readers.values() and is_bare_name(text)]
        if not names:
            continue
        _check_names(names, key, place)
        benchmarks = benchmarks_of(names)
        for name in (name for name, read in readers.items() if read == key):
            at = place.at("jobs", name)
            job, options = _with_suite(jobs[name], names, at)
            new_jobs[name] = _with_shots(job, options, benchmarks, new_inputs, place) if options else job
        copies = [fetch(name, rows) for name in benchmarks if (rows := BENCHMARKS[name].rows)]
        new_inputs[key] = (*copies, *(text for text in _texts(value) if text not in names))
    return new_jobs, new_inputs


def _inputs_of(job: _Job) -> Mapping[str, str]:
    inputs = job.get("inputs")
    return inputs if isinstance(inputs, Mapping) else {}


def _texts(value: str | Sequence[str] | None) -> Sequence[str]:
    return [value] if isinstance(value, str) else value or ()


def _check_names(names: Sequence[str], key: str, place: Place) -> None:
    where, known = str(place.at("inputs", key)), sorted({*SUITES, *BENCHMARKS})
    for name in names:
        if not is_name(name):
            raise InputError(
                f"the input {key!r} is not there",
                where=where,
                expected=f"a path, a suite ({', '.join(SUITES)}) or a benchmark",
                got=name,
                fix=values.nearest(name, known)
                or "check the path; `tokenmill evaluate tasks` lists the names",
            )
        benchmarks = benchmarks_of([name])
        if not benchmarks or not all(BENCHMARKS[each].rows for each in benchmarks):
            raise InputError(
                f"{name} has no files that tokenmill fetches",
                where=where,
                fix=f"name files, or evaluate it by: tokenmill evaluate MODEL --suite {name}",
            )


def _with_suite(job: _Job, names: Sequence[str], place: Place) -> tuple[_Job, EvaluateConfig | None]:
    """A job that evaluates the named suite, and its options; None if it does not evaluate."""
    _, cls = config.load_entry(str(job.get("entry")), str(place.at("entry")))
    given = job.get("config") or {}
    built = config.build(cls, given, place.at("config"))
    options = getattr(built, "evaluation", built)
    is_evaluation, is_nested = isinstance(options, EvaluateConfig), options is not built
    # a name that is also a benchmark's needs no suite, so it may be given beside one
    suites = [name for name in dict.fromkeys(names) if name in SUITES]
    suites = [name for name in suites if name not in BENCHMARKS] or suites
    for name in suites:
        if SUITES[name].harness and not (is_evaluation and options.suite == name):
            left_out = ", ".join(SUITES[name].harness)
            _log.warning(
                "%s: the tasks of lm-evaluation-harness in %s are left out: %s", place, name, left_out
            )
    if not is_evaluation:
        return job, None
    if not suites or options.suite not in ("", DEFAULT):
        return job, options
    if len(suites) > 1:
        raise ConfigError(
            "a job evaluates one suite",
            where=str(place.at("inputs", "items")),
            got=", ".join(suites),
            fix="start a run for each, or name one suite and further benchmarks",
        )
    chosen = {"suite": suites[0], **({"as_chat": True} if SUITES[suites[0]].as_chat else {})}
    own = chosen | {key: value for key, value in _own(given, is_nested).items() if key != "suite"}
    changed = {**given, "evaluation": own} if is_nested else own
    built = config.build(cls, changed, place.at("config"))
    return {**job, "config": changed}, getattr(built, "evaluation", built)


def _own(given: Mapping[str, Any], is_nested: bool) -> Mapping[str, Any]:
    return (given.get("evaluation") or {}) if is_nested else given


def _with_shots(
    job: _Job, options: EvaluateConfig, benchmarks: Sequence[str], inputs: dict[str, Any], place: Place
) -> _Job:
    """A job with the few-shot rows that it needs and is not given; they are added to ``inputs``."""
    wired = _inputs_of(job)
    key = wired.get("shots", f"{wired['items']}-shots")
    if "shots" in wired and key not in inputs:  # another job writes them
        return job
    definitions, shots = (_pieces(name, inputs, place) for name in (wired.get("tasks", ""), key))
    manager = TaskManager(options.suite, options.formats, options.asks, definitions, shots)
    copies = []
    for name in filter(manager.lacks_shots, benchmarks):
        if (publication := BENCHMARKS[name].shots) is None:
            raise ConfigError(
                f"{name} publishes no rows for few-shot examples",
                where=str(place.at("inputs", wired["items"])),
                fix=f"give the job a file {name}.jsonl as its input shots, or set num_shots to 0 in asks",
            )
        copies.append(fetch(name, publication))
    if not (shots or copies):
        return job
    inputs[key] = (*_texts(inputs.get(key)), *copies)
    return {**job, "inputs": {**wired, "shots": key}}


def _pieces(key: str, inputs: _Inputs, place: Place) -> list[Piece]:
    """Files of a recipe input; none if it is not given."""
    urls = InputFinder(True, place).urls(key, inputs[key]) if inputs.get(key) else ()
    return [whole_file(file.url, num_bytes=file.num_bytes) for url in urls for file in list_input(url)]
