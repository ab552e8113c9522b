"""Expand the section ``benchmarks`` of a recipe into jobs that score models and rank them.

    benchmarks: {suite: instruct, models: {before: {…}, after: {…}}}

    for each model   our benchmarks ──► evaluate-NAME ──► results-NAME ──────┐
                     lm-eval's tasks ──► lm-eval-NAME-answers ──► lm-eval-NAME ─┴─► leaderboard

``recipes.stages`` runs this pass. Without a suite or tasks the section adds nothing. ``tokenmill evaluate``
runs a recipe that has only this section. Models that exist when the recipe is loaded are checked against the
suite before any job starts.

In this module, *harness* means lm-evaluation-harness (lm-eval). The *native* tasks, in ``_own``, are those
that tokenmill scores itself: its built-in benchmarks, perplexity and the user's files.
"""

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.user_functions import locate_function, names_function
from tokenmill.config.values import Place, build, nearest, unknown
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.harness.catalog import PREFIX, task_names
from tokenmill.evaluation.harness.config import HarnessConfig
from tokenmill.evaluation.harness.jobs import harness_jobs
from tokenmill.evaluation.harness.prepare import write_requests
from tokenmill.evaluation.harness.task_files import YAML_SUFFIXES, find_task_files, is_task_file
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import REPLY, REWARD, make_whole_files
from tokenmill.evaluation.tasks.manager import OTHERS, TaskManager
from tokenmill.evaluation.tasks.own_files import (
    MAX_COUNTED_TEXTS,
    TaskKinds,
    check_task_files,
    list_pieces,
    sort_task_files,
)
from tokenmill.evaluation.tasks.suites import SUITES, Suite
from tokenmill.evaluation.tasks.texts import PERPLEXITY
from tokenmill.recipes import stored_answer_jobs
from tokenmill.recipes.benchmark_models import list_recipe_files, read_model_facts
from tokenmill.recipes.benchmarks_config import (
    CLEAN_SCORES_JOB,
    COMMAND,
    RANKING_JOB,
    BenchmarkedModel,
    BenchmarksConfig,
    job_name,
)
from tokenmill.recipes.clean_scores import build_clean_score_jobs
from tokenmill.recipes.draft import Inputs, Jobs, RecipeDraft, read_mapping
from tokenmill.recipes.job_defaults import SAMPLING_TEMPERATURE
from tokenmill.recipes.preflight import ModelFacts, request_tokens, tokens_needed
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.tokens.chat.defaults import TOOLS_WARNING
from tokenmill.tokens.tokenizer import Tokenizer

_ITEMS = "benchmark-items"
_DEFINITIONS = "benchmark-definitions"
_SHOTS = "benchmark-shots"
_TEXTS = "benchmark-texts"
_REQUESTS = "benchmark-requests"
_PROGRAMMING = ("humaneval", "mbpp")
"""The name prefixes of the benchmarks that execute generated code."""
MAX_SHARDS = 8
"""The maximum number of shards for one model's built-in tasks, unless the option ``shards`` is set."""
_SHARD_ITEMS = 256
"""The number of items per shard. Fewer items are not worth loading a model for."""
_SHARD_PROBLEMS = 32
"""The number of items per shard if the answers are generated, which takes longer."""
_TASK_TEXT_BYTES = 64_000
"""The stored bytes of documents that are worth a task, about as much text as the items of a shard have."""
_MEMORY_BYTES = 4_000_000_000
"""The memory that a task needs in addition to its model's weights."""
_JobsByModel = Mapping[str, Sequence[str]]
_log = logging.getLogger("tokenmill.driver")


def add_benchmark_jobs(draft: RecipeDraft, options: BenchmarksConfig) -> RecipeDraft:
    """Add the jobs of a ``benchmarks`` section that names a suite or tasks.

    Raises:
        ConfigError: the section is wrong, or a model does not suit its tasks.
        InputError: a model is missing.
    """
    shares_judge = bool(options.judge) and any(
        JobKind(role=draft.role_of(job)).is_tuning for job in draft.jobs
    )
    section = Benchmarking(options, draft.place, shares_judge=shares_judge)
    jobs, inputs = section.added_to(draft.jobs, draft.inputs, need_inputs=draft.need_inputs)
    # The lengths of the prompts are known only once a later pass has fetched the benchmarks.
    return replace(draft, jobs=jobs, inputs=inputs, late_checks=(*draft.late_checks, section.check_prompts))


class Benchmarking:
    """Builds and checks the jobs of a ``benchmarks`` section that names a suite or tasks.

    Args:
        options: the section.
        place: the recipe's file, for errors.
        shares_judge: the judge also scores the validation rows of a fine-tuning job, so it is not an error
            if no task uses the judge.

    Raises:
        ConfigError: a suite or a task is unknown, or nothing is left to evaluate.
    """

    def __init__(self, options: BenchmarksConfig, place: Place, *, shares_judge: bool = False) -> None:
        self._judge = options.judge
        self._shares_judge = shares_judge
        self._options = options
        self._place = place
        if options.suite and options.suite not in SUITES:
            error = unknown("suite", options.suite, SUITES, self._where("suite"))
            fix = f"it is a benchmark: {self._option('tasks', options.suite)}"
            raise _with_fix(error, fix) if options.suite in BENCHMARKS else error
        self._suite = SUITES.get(options.suite) or Suite(name="", asks={})
        self._is_chat = self._suite.as_chat if options.chat is None else options.chat
        self._max_new_tokens = options.max_new_tokens or self._suite.generation.max_new_tokens
        self._lengths = options.lengths or self._suite.lengths
        self._task_files: dict[str, str] = {}  # the user's lm-eval task files, by task name
        self._own, self._harness_tasks = self._choose_tasks()
        self._files = sort_task_files([name for name in self._own if name != PERPLEXITY])
        self._columns = options.columns or {}
        self._answer_columns = [model.answers for model in options.models.values() if model.answers]
        self._task_kinds = TaskKinds()
        self._model_facts: dict[str, ModelFacts] = {}
        self._tokenizers: dict[tuple[str, ...], Tokenizer] = {}
        self._requests_folder = ""

    def _classify_files(self, jobs: Jobs) -> None:
        """Choose the columns of the user's rows, and separate the text files that get a perplexity."""
        options = self._options
        files = self._files
        reading_config = ConversationsConfig(
            judge=REWARD if names_function(options.judge) else REPLY,
            columns=self._columns,
            reader=ReaderConfig(**self._reader_options()),
            answer_columns=tuple(self._answer_columns),
        )
        asks_perplexity = PERPLEXITY in self._own or "text" in self._columns
        if not asks_perplexity:
            trained_columns = {
                name: self._model_facts[name].trained_prompt.columns or _find_planned_columns(model, jobs)
                for name, model in options.models.items()
            }
            self._columns = files.choose_columns(reading_config, trained_columns)
        files.separate_texts(reading_config, is_asked=PERPLEXITY in self._own)
        if self._answer_columns:
            stored_answer_jobs.refuse_tasks_without_rows(files, self._harness_tasks)
        if files.texts and any(model.endpoint is not None for model in options.models.values()):
            raise ConfigError(
                "perplexity needs a model's files, not an endpoint",
                where=", ".join(files.texts),
                fix="name the model's folder or run, without an endpoint",
            )

    def _reader_options(self) -> dict[str, Any]:
        """Return the reader options that the user has set for the files of rows."""
        given = {"encoding": self._options.encoding, "sheet": self._options.sheet}
        return {key: value for key, value in given.items() if value}

    def _choose_tasks(self) -> tuple[list[str], list[str]]:
        """Return two lists: the tasks that tokenmill scores itself, and the tasks of lm-eval."""
        options = self._options
        native = list(self._suite.asks)
        harness = list(self._suite.harness)
        for name in options.skip:
            if name not in (*native, *harness):
                raise unknown("benchmark of the suite", name, [*native, *harness], self._where("skip"))
        native = [name for name in native if name not in options.skip]
        harness = [name for name in harness if name not in options.skip]
        for name in options.tasks:
            is_path = "." in name or "/" in name
            # A task in an included lm-eval folder may also be named "perplexity", and then takes precedence.
            is_perplexity = name == PERPLEXITY and not (
                options.include and name in task_names(options.include)
            )
            if harness_tasks := self._add_task_files(name):
                harness += harness_tasks
            elif (
                is_perplexity
                or name in BENCHMARKS
                or (is_path and storage.list_files(storage.absolute(name)))
            ):
                native.append(name)
            elif name in SUITES:
                fix = self._option("suite", name)
                raise ConfigError(
                    "a suite was given as a task", where=self._where("tasks"), got=name, fix=fix
                )
            else:
                self._check_harness_task_name(name)
                harness.append(name.removeprefix(PREFIX))
        if harness and any(model.endpoint is not None for model in options.models.values()):
            is_of_suite = set(harness) <= set(self._suite.harness)
            raise ConfigError(
                "tasks of lm-evaluation-harness need a model's files, not an endpoint",
                where=", ".join(harness),
                fix=self._option("skip", *options.skip, *harness) if is_of_suite else "remove these tasks",
            )
        if not native and not harness:
            raise ConfigError("every benchmark of the suite is skipped", where=self._where("skip"))
        return list(dict.fromkeys(native)), list(dict.fromkeys(harness))

    def _add_task_files(self, path: str) -> list[str]:
        """Register the lm-eval task files at a path, and return the names of their tasks.

        Returns an empty list if any file at the path is not an lm-eval task file.
        """
        files = storage.list_files(storage.absolute(path)) if path.endswith(YAML_SUFFIXES) else []
        if not all(is_task_file(file.url) for file in files):
            return []
        tasks = []
        for file in files:
            found = find_task_files(file.url)
            tasks.append(next(iter(found)))
            for name, task_file in found.items():
                if self._task_files.setdefault(name, task_file) != task_file:
                    raise ConfigError(
                        f"two files define the task {name}",
                        where=self._where("tasks"),
                        got=f"{self._task_files[name]} and {task_file}",
                        fix="rename one of the two tasks",
                    )
        return tasks

    def _check_harness_task_name(self, name: str) -> None:
        """Raise ConfigError unless ``name`` is a task of lm-eval, and suggest the closest known name."""
        bare = name.removeprefix(PREFIX)
        if name in ("list", "list_groups", "list_subtasks", "list_tags"):  # lm-eval's ways to list tasks
            raise ConfigError(
                f"{name!r} is not a task",
                where=self._where("tasks"),
                fix="to list the tasks: tokenmill evaluate tasks",
            )
        known = [*BENCHMARKS, *SUITES, PERPLEXITY]
        try:
            harness_tasks = task_names(self._options.include)
            expected = "or a task of lm-evaluation-harness"
        except MissingExtraError as error:
            harness_tasks = ()
            expected = f"or, after {error.fix}, a task of lm-evaluation-harness"
        if bare not in harness_tasks:
            raise ConfigError(
                f"unknown task {name!r}",
                where=self._where("tasks"),
                expected=f"a benchmark that `tokenmill evaluate tasks` lists, a file, {expected}",
                fix=f"write a path as ./{name}"
                if storage.exists(name)
                else nearest(bare, {*known, *harness_tasks}),
            )

    def added_to(self, jobs: Jobs, inputs: Inputs, *, need_inputs: bool) -> tuple[Jobs, Inputs]:
        """Return a recipe's jobs and inputs, extended by the jobs and inputs of this section.

        Without ``need_inputs``, the models are not read and the task files are not checked.

        Raises:
            ConfigError: a model lacks the chat template or the context length that the suite needs, or
                running generated code is not allowed.
            InputError: a model is missing.
        """
        # Check the models and the user's files.
        self._check_code_permission()
        for name, model in self._options.models.items():
            has_files = need_inputs and bool(model.checkpoint)
            self._model_facts[name] = (
                self._read_model_facts(name, model, inputs) if has_files else ModelFacts()
            )
        self._classify_files(jobs)
        if need_inputs:
            self._check_files()
        for name, model in self._options.models.items():
            if model.tokenizer in inputs:  # a job that writes the tokenizer may still add a template
                self._check_template(name, self._model_facts[name].tokenizer)
            self._check_context(name, self._model_facts[name].context_tokens)
        # Add the inputs, the jobs of each model, and the job that ranks the models.
        new_jobs: dict[str, Mapping[str, Any]] = {}
        new_inputs = {**inputs, **self._require_missing_tokenizers(inputs, need_inputs=need_inputs)}
        new_inputs |= {key: tuple(paths) for key, paths in self._task_inputs().values()}
        result_jobs: dict[str, list[str]] = {}
        detail_jobs: dict[str, list[str]] = {}
        requests_folder = self._write_harness_requests() if self._harness_tasks and need_inputs else ""
        self._requests_folder = requests_folder
        if self._harness_tasks:
            new_inputs |= {_REQUESTS: requests_folder or None}
        for name, model in self._options.models.items():
            job_chains = []
            detail_jobs[name] = []
            if self._own:
                job_chains.append(self._native_jobs(name, model))
                detail_jobs[name].append(f"evaluate-{job_name(name)}")
            if self._harness_tasks:
                job_chains.append(self._harness_jobs(name, model, requests_folder))
                detail_jobs[name].append(f"lm-eval-{job_name(name)}")
            new_jobs |= {key: job for chain in job_chains for key, job in chain.items()}
            # The last job of a chain writes its results.
            result_jobs[name] = [last for *_, last in job_chains]
        new_jobs |= self._clean_score_jobs(result_jobs, detail_jobs)
        new_jobs[RANKING_JOB] = self._ranking_job(result_jobs, detail_jobs)
        if taken := sorted(new_jobs.keys() & jobs.keys()):
            raise ConfigError(
                "the section `benchmarks` adds a job whose name is already taken",
                where=f"jobs.{taken[0]}",
                fix="rename that job",
            )
        return {**jobs, **new_jobs}, new_inputs

    def _check_files(self) -> None:
        """Read the user's files to find the kinds of their tasks, and check the options against them."""

        def build_config() -> EvaluateConfig:
            values = stored_answer_jobs.hide_answer_columns(self._native_config(), self._answer_columns)
            return build(EvaluateConfig, values, self._where("tasks"))

        has_model = not all(model.answers for model in self._options.models.values())
        self._task_kinds = check_task_files(
            self._files,
            build_config(),
            self._option,
            finds_calls=not (self._judge or self._options.choose_labels),
            shares_judge=self._shares_judge,
            has_model=has_model,
        )
        if not self._task_kinds.takes_judge and self._shares_judge:
            self._judge = ""
        self._check_system_prompt()
        if self._answer_columns:  # the config now says whether tool calls are scored
            stored_answer_jobs.check_answer_columns(self._files, build_config(), self._answer_columns)

    def _require_missing_tokenizers(self, inputs: Inputs, *, need_inputs: bool) -> dict[str, None]:
        """Return the optional tokenizer inputs that the user has not given, each with the value None.

        In a recipe's inputs, None marks a required input. The import of a model fills such an input later.
        """
        missing = {
            model.tokenizer for model in self._options.models.values() if inputs.get(model.tokenizer) == ()
        }
        if missing and need_inputs and not any(facts.tokenizer for facts in self._model_facts.values()):
            fix = f"--set inputs.{min(missing)}=PATH"
            raise ConfigError("benchmarks need the model's tokenizer", where=self._where("models"), fix=fix)
        return dict.fromkeys(missing)

    def _task_inputs(self) -> dict[str, tuple[str, list[str]]]:
        """Map each input of the scoring job that has files to its recipe input's name and its paths."""
        files = self._files
        inputs = {
            "items": (_ITEMS, files.items),
            "tasks": (_DEFINITIONS, files.definitions),
            "shots": (_SHOTS, files.shots),
            "texts": (_TEXTS, files.texts),
        }
        return {port: (key, paths) for port, (key, paths) in inputs.items() if paths}

    def _native_config(self) -> dict[str, Any]:
        """Return the config of the scoring jobs, without the model. Unset optional keys are left out."""
        options = self._options
        num_samples, temperature = self._sampling()
        # The options for generating and grading answers.
        writing: dict[str, Any] = {
            "max_new_tokens": self._max_new_tokens,
            "num_samples": num_samples,
            "pass_at": sorted({1, num_samples}),
            "sampling": {"temperature": temperature, "top_p": self._suite.generation.top_p},
            "sandbox": {"allow": options.allow_code, "isolation": options.isolation},
            "chat_template_kwargs": options.chat_template_kwargs,
        }
        # The options for the user's files of conversations.
        conversations: dict[str, Any] = {"judge": self._judge} if self._judge else {}
        if names_function(self._judge):
            conversations["judge"] = REWARD
            writing["reward"] = locate_function(self._judge, self._where("judge"))
        if options.max_refused_share is not None:
            writing["max_refused_share"] = options.max_refused_share
        if options.trained_prompt is not None:  # else ``recipes.job_defaults`` decides
            writing["trained_prompt"] = options.trained_prompt
        if options.system is not None:
            writing["system_prompt"] = options.system
        if options.choose_labels:
            conversations["choose_labels"] = True
        if self._task_kinds.has_calls:
            conversations["tool_calls"] = True
        if self._columns:
            conversations["columns"] = self._columns
        if self._files.fallback_columns:
            conversations["fallback_columns"] = self._files.fallback_columns
        reader = self._reader_options()
        if reader:
            conversations["reader"] = reader
        if options.chat is False and self._files.has_conversations(self._columns, reader):
            conversations["as_chat"] = False
        required = {"suite": options.suite, "max_items": options.limit, "as_chat": self._is_chat}
        # OTHERS is the key for the tasks that have no entry of their own.
        asks = {} if options.shots is None else {OTHERS: {"num_shots": options.shots}}
        optional = {"formats": self._files.formats, "conversations": conversations}
        return {**required, "asks": asks, "writing": writing} | {
            key: value for key, value in optional.items() if value
        }

    def _check_system_prompt(self) -> None:
        """Raise ConfigError if a system prompt is given but none of the user's rows is sent as a chat."""
        has_conversations = self._task_kinds.has_conversations and self._options.chat is not False
        has_own_tasks = self._task_kinds.has_own_rows or self._files.definitions or self._task_files
        has_own_chats = has_conversations or (has_own_tasks and self._is_chat)
        if self._options.system is not None and not has_own_chats:
            raise ConfigError(
                "a system prompt is given, but no task uses it",
                where=self._where("system"),
                expected="your own rows in chat format; benchmarks keep their prompts",
                fix="remove the option",
            )

    def _native_jobs(self, name: str, model: BenchmarkedModel) -> dict[str, Mapping[str, Any]]:
        """Return the two jobs that score one model on tokenmill's native tasks and merge the results."""
        inputs = {port: key for port, (key, _) in self._task_inputs().items()}
        hidden_columns = stored_answer_jobs.list_mistakable_columns(self._answer_columns)
        config = stored_answer_jobs.hide_answer_columns(self._native_config(), hidden_columns)
        job: dict[str, Any]
        # The model is a column of stored answers, a checkpoint, or an endpoint.
        if model.answers:
            config = stored_answer_jobs.hide_answer_columns(
                config, list(dict.fromkeys([*hidden_columns, model.answers]))
            )
            job = {
                "entry": stored_answer_jobs.ENTRY,
                "inputs": inputs,
                "config": {**config, "column": model.answers},
                "sharding": {"mode": "count", "count": self._options.shards or 1},
                "resources": {"memory_bytes": _MEMORY_BYTES},
            }
        elif model.endpoint is None:
            job = {
                "inputs": {"checkpoint": model.checkpoint, "tokenizer": model.tokenizer, **inputs},
                "config": {**config, "engine": self._engine()},
                "sharding": {
                    "mode": "count",
                    "count": self._num_shards(len(self._files.items + self._files.texts)),
                },
                "resources": self._limit_tasks(self._resources(name)),
            }
            num_items = self._count_items()
            if 0 < num_items < job["sharding"]["count"] and not self._options.shards:
                job["workload"] = {"num_items": num_items}
        else:  # one task keeps a server busy, and needs no GPU
            endpoint = {"api": self._choose_api(name), **model.endpoint}
            job = {
                "inputs": inputs,
                "config": {**config, "as_chat": False, "endpoint": endpoint},
                "sharding": {"mode": "count", "count": self._options.shards or 1},
                "resources": {"memory_bytes": _MEMORY_BYTES},
            }
        scoring_job = f"evaluate-{job_name(name)}"
        return {
            scoring_job: {"entry": "tokenmill.evaluation.runner.run", **job},
            f"results-{job_name(name)}": {
                "entry": "tokenmill.evaluation.runner.run_merge",
                "inputs": {"details": f"{scoring_job}.details"},
                "sharding": {"mode": "whole"},
            },
        }

    def _choose_api(self, name: str) -> str:
        """Return the API of a served model: chat, unless choices are scored or chat is turned off."""
        choice_tasks = ", ".join(self._task_kinds.with_choices)
        wants_chat = self._is_chat or (self._task_kinds.has_conversations and self._options.chat is None)
        if choice_tasks and wants_chat:
            raise ConfigError(
                "a chat API gives no log-probabilities, which multiple choice needs",
                where=f"{name}, {choice_tasks}",
                fix=f"evaluate these tasks separately, with {self._no_chat_option()}",
            )
        return "completions" if choice_tasks or self._options.chat is False else "chat"

    def _no_chat_option(self) -> str:
        """Return the option that turns chat formatting off, as the user would type it."""
        return "--no-chat" if self._place.source == COMMAND else self._option("chat", "false")

    def _harness_config(self) -> HarnessConfig:
        options = self._options
        num_samples, temperature = self._sampling()
        suite_shots = {
            task: num for task, num in self._suite.harness_shots.items() if task in self._harness_tasks
        }
        return HarnessConfig(
            tasks=tuple(self._harness_tasks),
            limit=options.limit,
            shots=suite_shots if options.shots is None else {OTHERS: options.shots},
            as_chat=self._is_chat,
            max_new_tokens=self._max_new_tokens,
            num_samples=num_samples if num_samples > 1 else 0,
            temperature=temperature or options.temperature,
            top_p=self._suite.generation.top_p if self._suite.generation.temperature else None,
            lengths=self._lengths,
            include=(*options.include, *self._task_files.values()),
            sandbox=SandboxConfig(allow=options.allow_code, isolation=options.isolation),
        )

    def _write_harness_requests(self) -> str:
        """Write the requests of the lm-eval tasks, and return their folder.

        RULER's prompts are cut to length with the tokenizer of the first model that has one.
        """
        tokenizer = next((facts.tokenizer for facts in self._model_facts.values() if facts.tokenizer), None)
        context = min(filter(None, (facts.context_tokens for facts in self._model_facts.values())), default=0)
        return write_requests(self._harness_config(), tokenizer, context_tokens=context)

    def _harness_jobs(self, name: str, model: BenchmarkedModel, folder: str) -> dict[str, Mapping[str, Any]]:
        """Return the jobs that run the lm-eval tasks for one model, given the folder of the requests."""
        jobs = harness_jobs(
            self._harness_config(),
            folder,
            requests=_REQUESTS,
            checkpoint=model.checkpoint,
            tokenizer=model.tokenizer,
            name=f"lm-eval-{job_name(name)}",
            num_shards=self._options.shards,
        )
        answering_job = next(iter(jobs))
        extra_config: dict[str, Any] = {
            "engine": self._engine(),
            "chat_template_kwargs": self._options.chat_template_kwargs,
        }
        if self._options.trained_prompt:
            extra_config["trained_prompt"] = True
        overrides = {
            "config": {**jobs[answering_job]["config"], **extra_config},
            "resources": self._resources(name),
        }
        return {**jobs, answering_job: jobs[answering_job] | overrides}

    def _clean_score_jobs(self, results: _JobsByModel, details: _JobsByModel) -> dict[str, Mapping[str, Any]]:
        """Return the jobs that score each model on its unseen items, if the section asks for that."""
        if self._options.clean_scores is None:
            return {}
        inputs = {port: key for port, (key, _) in self._task_inputs().items()}
        if self._harness_tasks:
            inputs["requests"] = _REQUESTS
        config = stored_answer_jobs.hide_answer_columns(self._native_config(), self._answer_columns)
        return build_clean_score_jobs(self._options.clean_scores, inputs, config, results, details)

    def _ranking_job(self, results: _JobsByModel, details: _JobsByModel) -> dict[str, Any]:
        """Return the job that compares the models, given the jobs that write their results and details."""
        options = self._options
        title = " and ".join(filter(None, [options.suite, ", ".join(options.tasks)]))
        title += f", sheet {options.sheet}" if options.sheet else ""
        title += f" without {', '.join(options.skip)}" if options.skip else ""
        title += f", first {options.limit:,} items" if options.limit else ""
        # The leaderboard words its suggestions either for the command or for the recipe's section.
        fix_style = "command" if self._place.source == COMMAND else "section"
        ranking = build_ranking(results, details, {"title": title, "fixes": fix_style}, options.curves)
        if options.clean_scores is not None:
            ranking["inputs"][CLEAN_SCORES_JOB] = f"{CLEAN_SCORES_JOB}.clean"
            ranking["config"]["clean_scores"] = CLEAN_SCORES_JOB
        return ranking

    def _sampling(self) -> tuple[int, float]:
        """Return the number of samples for each problem, and their temperature."""
        options = self._options
        suite = self._suite.generation
        num_samples = options.samples or suite.num_samples
        default_temperature = suite.temperature or (SAMPLING_TEMPERATURE if num_samples > 1 else 0.0)
        if num_samples > 1 and options.temperature == 0:
            raise ConfigError(
                "with greedy decoding, all samples of a problem would be the same",
                where=self._where("temperature"),
                fix=f"{self._option('samples', 1)}, or {self._option('temperature', default_temperature)}",
            )
        return num_samples, default_temperature if options.temperature is None else options.temperature

    def _engine(self) -> dict[str, Any]:
        return {"seq_len": self._options.context, **self._options.engine}

    def _num_shards(self, num_tasks: int) -> int:
        """Return the number of shards of a model's scoring job.

        The number is part of the job's identity, so it must not depend on the other models.
        """
        kinds = self._task_kinds
        are_items_counted = not kinds.has_benchmarks and not kinds.has_texts
        if are_items_counted:
            useful_shards = kinds.num_choices / _SHARD_ITEMS + kinds.num_problems / _SHARD_PROBLEMS
        else:
            useful_shards = self._options.limit * num_tasks / _SHARD_ITEMS
        # Without counted items and without a limit, useful_shards is 0, and the maximum is used.
        return self._options.shards or min(math.ceil(useful_shards) or MAX_SHARDS, MAX_SHARDS)

    def _count_items(self) -> int:
        """Return the number of items that the shards of a job with few documents divide, or else 0.

        Questions and documents are each dealt out from the first shard on, so the larger number counts.
        """
        kinds = self._task_kinds
        if kinds.has_benchmarks or not 0 < kinds.num_texts < MAX_COUNTED_TEXTS:
            return 0
        return max(kinds.num_texts, kinds.num_choices + kinds.num_problems)

    def _limit_tasks(self, resources: dict[str, Any]) -> dict[str, Any]:
        """Return a scoring job's resources, with fewer tasks than shards if its documents are short."""
        kinds = self._task_kinds
        is_chosen = self._options.shards or self._options.resources.get("tasks")
        if is_chosen or kinds.has_benchmarks or not kinds.has_texts:
            return resources
        text_bytes = sum(piece.num_bytes for piece in list_pieces(self._files.texts))
        useful_tasks = kinds.num_choices / _SHARD_ITEMS + kinds.num_problems / _SHARD_PROBLEMS
        num_tasks = math.ceil(useful_tasks + text_bytes / _TASK_TEXT_BYTES)
        return resources | {"tasks": num_tasks} if 0 < num_tasks < MAX_SHARDS else resources

    def _resources(self, name: str) -> dict[str, Any]:
        """Return the resources of a job that runs the model ``name``.

        On a CPU the model is held in float32, which takes twice the size of the usual 16-bit files.
        """
        # A model of unknown size is assumed to be as large as the largest of the models.
        model_sizes = [facts.num_bytes for facts in self._model_facts.values()]
        weights_bytes = (
            0
            if self._options.resources.get("gpus")
            else 2 * (self._model_facts[name].num_bytes or max(model_sizes))
        )
        return {"memory_bytes": _MEMORY_BYTES + weights_bytes // 10**9 * 10**9, **self._options.resources}

    def _read_model_facts(self, name: str, model: BenchmarkedModel, inputs: Inputs) -> ModelFacts:
        """Read a model's facts, with the context length that the section gives it."""
        facts = read_model_facts(name, model, inputs, self._place, self._tokenizers)
        return replace(facts, context_tokens=self._engine()["seq_len"] or facts.context_tokens)

    def _check_code_permission(self) -> None:
        """Raise ConfigError if a benchmark executes generated code and ``allow_code`` is not set."""
        names = [name for name in (*self._own, *self._harness_tasks) if name.startswith(_PROGRAMMING)]
        if self._options.allow_code or not names:
            return
        is_of_suite = set(names) <= {*self._suite.asks, *self._suite.harness}
        skip = f", or skip it: {self._option('skip', *self._options.skip, *names)}"
        raise ConfigError(
            "a benchmark executes code that the model generates, which you have not allowed",
            where=", ".join(names),
            expected="permission to run that code in the sandbox",
            fix=self._option("allow_code") + (skip if is_of_suite else ""),
        )

    def _check_template(self, name: str, tokenizer: Tokenizer | None) -> None:
        """Raise ConfigError if the tasks need a chat template and the model's tokenizer has none."""
        if tokenizer is None or tokenizer.special.chat_template:
            return
        no_chat = self._no_chat_option()
        if self._task_kinds.has_conversations and self._options.chat is not False:
            raise ConfigError(
                "the model has no chat template, which conversations need",
                where=name,
                fix=f"send plain prompts instead: {no_chat}",
            )
        if self._is_chat:
            is_of_suite = self._options.chat is None
            raise ConfigError(
                "the model has no chat template"
                + (f", which the suite {self._suite.name} needs" if is_of_suite else ""),
                where=name,
                expected="a chat model: chat_template in the files of its tokenizer",
                fix=f"for a base model use {self._option('suite', 'base')}, or send plain prompts: {no_chat}",
            )

    def _check_context(self, name: str, context: int) -> None:
        """Raise ConfigError if a model's context is too short for RULER or for the generated answers."""
        if 0 < context < max(self._lengths, default=0):
            fitting = [length for length in self._lengths if length <= context] or [context]
            use_longer = self._option("context", max(self._lengths))
            fix = f"{self._option('lengths', *fitting)}, or test it beyond its trained context: {use_longer}"
            raise _too_short(name, "RULER", max(self._lengths), context, fix)
        if 0 < context < self._max_new_tokens:
            fix = self._option("max_new_tokens", context // 2)
            raise _too_short(name, "the answers", self._max_new_tokens, context, fix)

    def check_prompts(self, recipe: Recipe) -> None:
        """Raise an error if a model's context is too short for most prompts of a benchmark.

        Args:
            recipe: the loaded recipe, whose benchmarks are fetched.

        Raises:
            ConfigError: there is such a model, and ``truncate`` is not set.
        """
        self._warn_of_missing_tools()
        checked = set()  # models with the same tokenizer and context, such as checkpoints, are checked once
        for name, facts in self._model_facts.items():
            if self._options.truncate or facts.tokenizer is None or not facts.context_tokens:
                continue
            key = (facts.tokenizer.sha256, facts.context_tokens, facts.trained_prompt.system_prompt)
            if key in checked:
                continue
            checked.add(key)
            tokens_by_task = self._tokens_needed(recipe, name, facts.tokenizer) if self._own else {}
            if self._requests_folder:
                tokens_by_task |= request_tokens(self._requests_folder, facts.tokenizer)
            if too_long_tasks := [
                task for task, length in tokens_by_task.items() if length > facts.context_tokens
            ]:
                may_skip = set(too_long_tasks) < {*self._suite.asks, *self._suite.harness}
                fixes = [self._option("skip", *self._options.skip, *too_long_tasks)] if may_skip else []
                fixes += [f"accept left-truncated prompts: {self._option('truncate')}"]
                length = max(tokens_by_task.values())
                raise _too_short(
                    name, ", ".join(too_long_tasks), length, facts.context_tokens, ", or ".join(fixes)
                )

    def _has_chats(self) -> bool:
        return self._is_chat or (self._task_kinds.has_conversations and self._options.chat is None)

    def _warn_of_missing_tools(self) -> None:
        names = [name for name, facts in self._model_facts.items() if facts.trained_prompt.expects_tools]
        if names and self._has_chats() and not self._task_kinds.has_calls:
            _log.warning("%s: %s", ", ".join(names), TOOLS_WARNING)

    def _tokens_needed(self, recipe: Recipe, name: str, tokenizer: Tokenizer) -> dict[str, int]:
        """Return the context length in tokens that each of tokenmill's native tasks needs, by task name."""
        [job] = [job for job in recipe.jobs if job.name == f"evaluate-{job_name(name)}"]
        values = build(EvaluateConfig, job.config, job.name)
        items, shots, definitions = (
            make_whole_files(list_recipe_files(recipe, job.inputs.get(key, "")))
            for key in ("items", "shots", "tasks")
        )
        manager = TaskManager(
            values.suite, values.formats, values.asks, definitions, shots, values.conversations
        )
        manager.name_tasks(items)
        trained = self._model_facts[name].trained_prompt
        return tokens_needed(manager, items, tokenizer, values.max_items, config=values, trained=trained)

    def _where(self, key: str) -> str:
        """Return the location of an option for an error: its flag, or its key in the recipe."""
        return f"--{key}" if self._place.source == COMMAND else str(self._place.at("benchmarks", key))

    def _option(self, key: str, *values: object) -> str:
        """Format an option as the user would type it: a flag of ``tokenmill evaluate``, or a ``--set``.

        Without ``values``, the option is a boolean that is turned on.
        """
        text = ",".join(map(str, values))
        if self._place.source == COMMAND:
            return f"--{key.replace('_', '-')} {text}".rstrip()
        is_list = key in ("tasks", "skip", "lengths")
        return f"--set 'benchmarks.{key}=[{text}]'" if is_list else f"--set benchmarks.{key}={text or 'true'}"


def build_ranking(
    results: _JobsByModel, details: _JobsByModel, options: Mapping[str, Any], curves: _JobsByModel | None
) -> dict[str, Any]:
    """Return the leaderboard job, given the jobs that write each model's results and details.

    ``options`` are further keys of its config, and ``curves`` lists the models of each training run.
    """
    inputs = {job: f"{job}.results" for jobs in results.values() for job in jobs}
    config: dict[str, Any] = {"models": results, "columns": list(results), **options}
    ranking = {
        "entry": "tokenmill.evaluation.analysis.leaderboard.run",
        "inputs": inputs,
        "config": config,
        "sharding": {"mode": "whole"},
    }
    # Comparing several models also needs the details of their single items.
    if len(results) > 1:
        inputs |= {f"details-{job}": f"{job}.details" for jobs in details.values() for job in jobs}
        config["details"] = {name: [f"details-{job}" for job in jobs] for name, jobs in details.items()}
        config["curves"] = curves
        ranking["resources"] = {"memory_bytes": _MEMORY_BYTES}
    return ranking


def _find_planned_columns(model: BenchmarkedModel, jobs: Jobs) -> Mapping[str, str]:
    """Return the training data's columns for a model that a job of the recipe has yet to train.

    The result is empty for other models.
    """
    training = jobs.get(model.checkpoint.partition(".")[0], {})
    examples = str(read_mapping(training, "inputs").get("examples", "")).partition(".")[0]
    return read_mapping(read_mapping(jobs.get(examples, {}), "config"), "columns")


def _too_short(model: str, what: str, needed: int, context: int, fix: str) -> ConfigError:
    return ConfigError(
        f"the model's context is too short for {what}",
        where=model,
        expected=f"{needed:,} tokens",
        got=f"{context:,}",
        fix=fix,
    )


def _with_fix(error: ConfigError, fix: str) -> ConfigError:
    return ConfigError(error.what, where=error.where, expected=error.expected, got=error.got, fix=fix)
