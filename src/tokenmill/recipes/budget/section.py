"""Write the sizes and resources that follow from a budget into the jobs of a recipe.

``recipes.stages`` runs this pass. Values from the recipe file and from ``--set`` are kept. Jobs are
recognized by the roles of their entries, so a copy of ``chat-model`` may rename them, add other jobs, and use
a custom entry that declares one of these roles.
"""

import dataclasses
import math
import re
import typing
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.base import system
from tokenmill.config.values import Place, build, load_entry, plain
from tokenmill.errors import ConfigError
from tokenmill.evaluation.tasks.suites import SUITES
from tokenmill.executors.references.finder import InputFinder
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.budget.split import StageSizes, split_budget
from tokenmill.recipes.budget.text import Reading, TextAmount, amount_of, keep_text_files, reading_of, rounded
from tokenmill.recipes.draft import JobValues, RecipeDraft, paths_of
from tokenmill.recipes.given_inputs.hints import describe_inputs
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.budget import BudgetSplit, BudgetStage
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.plan import reads_wiki_dumps
from tokenmill.run_folder.jobs.ports import role_of, role_of_entry
from tokenmill.run_folder.jobs.workload import workload_of
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.file_types import InputKind
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.reporting import units
from tokenmill.tokens.usual_sizes import COMPRESSED_BYTES_PER_TOKEN

_STAGES = {
    "pretraining": ("size", "pretraining"),
    "SFT": ("examples", "sft"),
    "DPO": ("pairs", "reference", "dpo"),
    "evaluation": ("evaluation", "leaderboard"),
    "export": ("generation", "export"),
}
"""The roles of the jobs in each stage. All other jobs belong to the stage ``data``.

The budget adds two roles to those that entries declare: ``read`` for the job that reads the documents, and
``pairs`` for the job that prepares preference examples.
"""
_DOCUMENTS = "documents"
_PREFERENCES = "preferences"
_ITEMS = "items"
_ENOUGH_TEXT = TextAmount(num_bytes=1e14, num_tokens=3.5e13, cpu_seconds=5e7)
"""The amount of text that is assumed if the inputs need not exist: more than any budget reads."""
_DOCUMENT_TOKENS = 2500
"""The typical length of a held-out document, which turns a number of tokens into a number of documents."""
_ITEM_TOKENS = 150
"""The typical length of a benchmark item, which turns a number of tokens into a number of items."""
_MIN_HELDOUT_TOKENS = 2e5
# The learning rate of SFT, as a share of that of pretraining.
_CPU_SFT_RATE = 0.25
_GPU_SFT_RATE = 0.1
_DPO_RATE = 0.02
"""The learning rate of DPO, as a share of that of SFT."""
_GPU_BATCH_SIZE = 8
"""The fine-tuning batch size per GPU, which is lowered to keep the total near ``_MAX_BATCH_SIZE``."""
_MAX_BATCH_SIZE = 128
_GPU_CHECKPOINT_STEPS = 500
_MAX_THREADS = 8
_MAX_ANSWER_TOKENS = 256
_TIME_MARGIN = 1.5
_MIN_TIME_SECONDS = 600
"""A job's time limit is this plus ``_TIME_MARGIN`` times its stage's estimated time."""
_GB = 10**9


def apply_budget(draft: RecipeDraft) -> RecipeDraft:
    """Size the jobs of a recipe according to its section ``budget``.

    Without ``need_inputs`` the documents are not listed, and are assumed to have enough text.

    Raises:
        ConfigError: the section is wrong, the recipe lacks a job that a budget sizes, or no model fits.
        InputError: the documents do not exist.
    """
    place = draft.place
    budget = build(BudgetConfig, draft.budget or {}, place.at("budget"))
    if draft.begun_run and not budget.cpus and not budget.gpus:
        budget = replace(budget, cpus=_read_recorded_cores(draft.begun_run))
    if draft.need_inputs and not draft.inputs.get(_PREFERENCES):
        draft = _without_preferences(draft)
    roles = {name: _role(draft, name) for name in draft.jobs}
    reading_job = _find_only_job(roles, "read", place)
    sizing_job = _find_only_job(roles, "size", place)
    # Estimate how much text the documents have.
    input_kind = _find_input_kind(draft, reading_job)
    files, urls = _listed(draft, input_kind) if draft.need_inputs else ({}, {})
    reads_dumps = reads_wiki_dumps({"reader": {}, **(draft.jobs[reading_job].get("config") or {})})
    text = _ENOUGH_TEXT
    if files:
        text = amount_of(
            [file for listed in files.values() for file in listed],
            _page_seconds(draft.jobs[reading_job], place.at("jobs", reading_job)),
            known_tokens=budget.text_tokens,
            crawl_yield=draft.crawl_yield,
            reads_dumps=reads_dumps,
            converts=input_kind is not None,
        )
    # Divide the time among the stages, and give each job the values for its role.
    split = split_budget(budget, text, _role_options(draft, sizing_job))
    reading = reading_of(files, urls, split.text_share, reads_dumps=reads_dumps)
    sizes = _Sizes(budget, split, _num_benchmarks(draft.inputs.get(_ITEMS)))
    warnings = []
    for name, job in draft.jobs.items():
        budget_values = sizes.values(roles[name], draft.inputs_of(name))
        if roles[name] in ("sft", "dpo") and _role_options(draft, name).get("num_epochs", "auto") != "auto":
            del budget_values["config"]["max_total_tokens"]  # the limit would cut the user's epochs short
            warnings.append(f"the job {name} runs for all of its num_epochs, whatever the budget")
        budget_values["config"], missing_options = _fit_to_entry(
            budget_values["config"], job, place.at("jobs", name)
        )
        draft = draft.with_job(name, _merged(budget_values, job))
        if missing_options:
            warnings.append(
                f"the job {name} may exceed the budget: it has no option {', '.join(missing_options)}"
            )
    draft = draft.with_job(reading_job, _limit_reading_job(draft, reading_job, reading, text))
    draft = draft.with_input(_DOCUMENTS, reading.texts or draft.inputs.get(_DOCUMENTS))
    if budget.gpus and not budget.hardware:
        warnings.append(
            f"the budget names no GPU, so its sizes assume {budget.gpu_kind}. In a new run, name the GPU "
            "with --hardware NAME, or with the key `hardware` of a site"
        )
    # Record the split for the plan.
    stages = tuple(
        BudgetStage(name=stage, jobs=names, seconds=seconds, work=sizes.work(stage, text))
        for stage, seconds in split.seconds.items()
        if (names := tuple(name for name, role in roles.items() if _stage(role) == stage))
    )
    record = BudgetSplit(
        seconds=budget.seconds,
        machine=_describe_machine(budget),
        hardware=budget.gpu_kind,
        stages=stages,
        warnings=(*sizes.warnings(stages), *warnings),
    )
    return replace(draft, budget_split=record)


def _describe_machine(budget: BudgetConfig) -> str:
    cores = "1 core" if budget.num_cpus == 1 else f"{budget.num_cpus} cores"
    return f"{budget.gpus} {budget.gpu_kind} and {cores}" if budget.gpus else cores


def _read_recorded_cores(run_url: str) -> int:
    """Return the cores for which a run on CPUs was sized, or 0 if this machine has fewer.

    Job identities depend on the cores, so another ``OMP_NUM_THREADS`` would otherwise restart the jobs.
    """
    recorded = read_run(run_url)["recipe"].get("budget") or {}
    match = re.fullmatch(r"(\d+) cores?", recorded.get("machine", ""))  # as _describe_machine writes it
    num_cores = int(match[1]) if match else 0
    return num_cores if num_cores <= system.count_cores() else 0


def _role(draft: RecipeDraft, job: str) -> str:
    """Return a job's role, which may be one of the budget's two extra roles ``read`` and ``pairs``."""
    sources = draft.inputs_of(job).values()
    if _DOCUMENTS in sources:
        return "read"
    role = draft.role_of(job)
    return "pairs" if role == "examples" and _PREFERENCES in sources else role


def _role_options(draft: RecipeDraft, job: str) -> Mapping[str, Any]:
    """Return the written options of a job's role, which a custom entry may keep in a field of its config."""
    written = draft.jobs[job].get("config") or {}
    field = role_of_entry(str(draft.jobs[job].get("entry"))).config_at
    return (written.get(field) or {}) if field else written


def _fit_to_entry(options: Mapping[str, Any], job: JobValues, place: Place) -> tuple[JobValues, list[str]]:
    """Fit the options that the budget has chosen for a role to the config class of a job's entry.

    Returns:
        The config values that the entry accepts, and the names of the options that it lacks.
    """
    if not options:
        return {}, []
    function, cls = load_entry(str(job.get("entry")), str(place.at("entry")))
    field = role_of(function).config_at
    options_type = typing.get_type_hints(cls).get(field) if field else cls
    known: set[str] = set()
    if dataclasses.is_dataclass(options_type):
        known = {item.name for item in dataclasses.fields(options_type)}
    accepted = {key: value for key, value in options.items() if key in known}
    missing = [key for key in options if key not in known]
    config = {field: accepted} if field and accepted else accepted
    return config, missing


def _stage(role: str) -> str:
    return next((stage for stage, roles in _STAGES.items() if role in roles), "data")


def _find_only_job(roles: Mapping[str, str], role: str, place: Place) -> str:
    names = [name for name, job_role in roles.items() if job_role == role]
    if len(names) != 1:
        what = (
            f"reads the input {_DOCUMENTS}"
            if role == "read"
            else "has the entry tokenmill.training.planning.sizing.run"
        )
        raise ConfigError(
            "this recipe cannot be sized by a budget",
            where=str(place.at("budget")),
            expected=f"one job that {what}",
            got=", ".join(names) or "none",
            fix="start from a copy: tokenmill recipes chat-model --copy FILE",
        )
    return names[0]


def _without_preferences(draft: RecipeDraft) -> RecipeDraft:
    """Remove the DPO jobs and their evaluation. Later jobs get the model that DPO would start from."""
    removed = {name for name in draft.jobs if _stage(_role(draft, name)) == "DPO"}
    start_by_output = {f"{name}.checkpoint": draft.inputs_of(name).get("checkpoint", "") for name in removed}
    removed |= {
        name
        for name in draft.jobs
        if _role(draft, name) == "evaluation" and draft.inputs_of(name).get("checkpoint") in start_by_output
    }
    kept = {}
    for name in draft.jobs:
        if name in removed:
            continue
        rewired_inputs = {
            key: start_by_output.get(value, value) for key, value in draft.inputs_of(name).items()
        }
        inputs = {
            key: value for key, value in rewired_inputs.items() if value.partition(".")[0] not in removed
        }
        after = [other for other in draft.jobs[name].get("after", ()) if other not in removed]
        kept[name] = {**draft.jobs[name], "inputs": inputs, "after": after}
    return replace(draft, jobs=kept)


def _listed(draft: RecipeDraft, kind: InputKind | None) -> tuple[dict[str, list[InputFile]], dict[str, str]]:
    """List the input ``documents``.

    Returns:
        The files of each given path, and the URL of each path that is not the result of a run.
    """
    value = draft.inputs.get(_DOCUMENTS)
    finder = InputFinder(True, draft.place, fixes=describe_inputs(draft))
    urls = finder.urls(_DOCUMENTS, value)
    paths = dict(zip(paths_of(value), urls, strict=True))
    files = {}
    for text, url in paths.items():
        path_recipe = Recipe(name="budget", inputs={_DOCUMENTS: (url,)}, jobs=(), results=finder.results)
        source = source_of(path_recipe, _DOCUMENTS)
        files[text] = input_files(source, _DOCUMENTS) if source else []
    if kind:
        files = keep_text_files(files, kind)
    return files, {text: url for text, url in paths.items() if url not in finder.results}


def _find_input_kind(draft: RecipeDraft, job: str) -> InputKind | None:
    """Return a job's ``reader.input_kind``, or None if every file counts as text."""
    reader = (draft.jobs[job].get("config") or {}).get("reader", {})
    if not isinstance(reader, Mapping) or reader.get("format", "auto") != "auto":
        return None
    kind: InputKind = reader.get("input_kind", "auto")
    return kind


def _page_seconds(job: JobValues, place: Place) -> float:
    """Return the CPU seconds that a job takes for a GB of compressed pages."""
    function, cls = load_entry(str(job.get("entry")), str(place.at("entry")))
    config = build(cls, job.get("config") or {}, place.at("config"))
    workload = workload_of(function, config)
    return workload.seconds_per_gb if workload else 0.0


def _num_benchmarks(items: str | Sequence[str] | None) -> int:
    return sum(len(SUITES[text].asks) if text in SUITES else 1 for text in paths_of(items))


def _limit_reading_job(draft: RecipeDraft, name: str, reading: Reading, text: TextAmount) -> dict[str, Any]:
    """Return the job that reads the documents, limited to its share of them and with a workload."""
    job = draft.jobs[name]
    [key] = [key for key, value in draft.inputs_of(name).items() if value == _DOCUMENTS]
    read_share_per_byte = reading.byte_share * reading.document_share / max(1, text.num_bytes)
    budget_values: dict[str, Any] = {
        "workload": {
            "over": key,
            "seconds_per_gb": rounded(1e9 * text.cpu_seconds * read_share_per_byte),
            "memory_bytes": _GB,
            "outputs": {
                "documents": rounded(COMPRESSED_BYTES_PER_TOKEN * text.num_tokens * read_share_per_byte)
            },
        }
    }
    if reading.byte_share < 1:
        budget_values["sharding"] = {"sample": {key: reading.byte_share}}
    if reading.document_share < 1:
        config = job.get("config") or {}
        blocks = [{"kind": "sample", "share": reading.document_share}, *config.get("blocks", ())]
        job = {**job, "config": {**config, "blocks": blocks}}
    return _merged(budget_values, job)


def _merged(chosen: JobValues, given: JobValues) -> dict[str, Any]:
    """Merge two nested mappings at every depth, with ``given`` taking precedence over ``chosen``."""
    merged = {**chosen, **given}
    for key in chosen.keys() & given.keys():
        if isinstance(chosen[key], Mapping) and isinstance(given[key], Mapping):
            merged[key] = _merged(chosen[key], given[key])
    return merged


class _Sizes:
    """The config and the resources that a budget gives to each role, and their description for the plan."""

    def __init__(self, budget: BudgetConfig, split: StageSizes, num_benchmarks: int) -> None:
        self._budget = budget
        self._split = split
        self._num_benchmarks = num_benchmarks
        self._training = split.training.config
        assert self._training.model is not None
        self._model = self._training.model
        self._threads = 1 if budget.gpus else min(budget.num_cpus, _MAX_THREADS)
        # An evaluation's tokens go half to held-out documents and half to benchmark items.
        self._num_documents = max(4, split.scored_tokens // 2 // _DOCUMENT_TOKENS)
        self._num_items = max(20, split.scored_tokens // 2 // _ITEM_TOKENS // max(1, num_benchmarks))

    def values(self, role: str, inputs: Mapping[str, str]) -> dict[str, Any]:
        """Return the values for a job with this role and these inputs."""
        limit = _MIN_TIME_SECONDS + _TIME_MARGIN * self._split.seconds[_stage(role)]
        resources = {"time_seconds": 60 * math.ceil(limit / 60), **self._resources(role)}
        job_values: dict[str, Any] = {"config": self._config(role, inputs), "resources": resources}
        if role == "reference":
            job_values["sharding"] = {"count": max(1, self._budget.gpus)}
        return job_values

    def _config(self, role: str, inputs: Mapping[str, str]) -> dict[str, Any]:
        split = self._split
        seq_len = self._training.seq_len
        engine = {"num_threads": self._threads}
        heldout_share = max(_MIN_HELDOUT_TOKENS, split.text_tokens / 1000) / max(1, split.text_tokens)
        sft_rate = _GPU_SFT_RATE if self._budget.gpus else _CPU_SFT_RATE
        by_role: dict[str, dict[str, Any]] = {
            "tokenizer": {
                "vocab_size": split.vocab_size,
                "max_text_bytes": split.tokenizer_bytes,
                "report_text_bytes": split.tokenizer_bytes // 50,
            },
            "tokens": {"heldout_share": rounded(min(0.1, heldout_share))},
            "size": plain(split.sizing),
            "examples": {"max_tokens": seq_len, "max_total_tokens": split.sft_tokens},
            "sft": self._tuning_options(split.sft_tokens, sft_rate),
            "pairs": {"max_tokens": seq_len, "max_total_tokens": split.dpo_tokens},
            "reference": engine,
            "dpo": self._tuning_options(split.dpo_tokens, sft_rate * _DPO_RATE),
            "evaluation": {
                "max_items": self._num_items,
                "max_heldout_documents": self._num_documents,
                "engine": engine,
            },
            "leaderboard": {"models": {key: key for key in inputs}, "columns": list(inputs)},
            "generation": {"max_new_tokens": min(_MAX_ANSWER_TOKENS, seq_len // 4), "engine": engine},
        }
        return by_role.get(role, {})

    def _tuning_options(self, num_tokens: int, rate: float) -> dict[str, Any]:
        """Return the options of an SFT or DPO job, whose learning rate is ``rate`` times pretraining's."""
        chosen = {
            "max_total_tokens": num_tokens,
            "learning_rate": rounded(rate * self._training.schedule.peak_learning_rate),
            "num_threads": self._threads,
        }
        if gpus := self._budget.gpus:
            per_gpu = max(1, min(_GPU_BATCH_SIZE, _MAX_BATCH_SIZE // gpus))
            chosen |= {"batch_size": per_gpu * gpus, "checkpoint_every_steps": _GPU_CHECKPOINT_STEPS}
        return chosen

    def _resources(self, role: str) -> dict[str, int]:
        gpus = self._budget.gpus
        cpus = self._budget.num_cpus
        single_task = {"gpus": 1, "cpus": cpus // gpus} if gpus else {"cpus": self._threads}
        cpu_training = {"cpus": self._split.sizing.num_threads or cpus}
        gang = {"tasks": max(1, gpus), **single_task}
        # Memory for the weights, gradients and optimizer state, or for a rank's part of a checkpoint while it
        # is written.
        training_memory = {"memory_bytes": self._memory(24 / max(1, gpus))}
        # On GPUs, the memory of the fine-tuning jobs comes from their own estimates.
        tuning_memory = {} if gpus else training_memory
        by_role = {
            "size": {} if gpus else cpu_training | training_memory,
            "pretraining": gang | training_memory | ({} if gpus else cpu_training),
            "sft": gang | tuning_memory,
            "dpo": gang | tuning_memory,
            "reference": single_task | tuning_memory,
            "evaluation": single_task | {"memory_bytes": self._memory(4)},
            "generation": single_task | {"memory_bytes": self._memory(4)},
            "export": {"memory_bytes": self._memory(8)},
        }
        return by_role.get(role, {"tasks": cpus})

    def _memory(self, bytes_per_parameter: float) -> int:
        """Return a job's memory in bytes: a fixed base plus ``bytes_per_parameter`` for the model."""
        base_gb = 8 if self._budget.gpus else 2
        return _GB * (base_gb + math.ceil(bytes_per_parameter * self._model.num_parameters / _GB))

    def work(self, stage: str, text: TextAmount) -> str:
        """Describe the work of a stage for the plan."""
        split = self._split
        training = self._training
        read_size = f"{units.size(split.text_share * text.num_bytes)} of {units.size(text.num_bytes)}"
        items = f", {self._num_items:,} items of each benchmark" if self._num_benchmarks else ""
        return {
            "data": f"{read_size}, about {units.si(split.text_tokens)} tokens; {split.vocab_size:,} ids",
            "pretraining": f"about {units.si(self._model.num_parameters)} parameters on "
            f"{units.si(training.consumed_tokens(training.num_steps))} tokens; context {training.seq_len:,}",
            "SFT": f"up to {units.si(split.sft_tokens)} tokens",
            "DPO": f"up to {units.si(split.dpo_tokens)} tokens",
            "evaluation": f"up to {self._num_documents:,} held-out documents{items}",
            "export": "sample answers, a Hugging Face folder",
        }[stage]

    def warnings(self, stages: Sequence[BudgetStage]) -> list[str]:
        """Return warnings about stages that are left out, and about a budget that does not suit the run."""
        split = self._split
        budget = self._budget
        messages = []
        total = sum(stage.seconds for stage in stages)
        epochs = self._training.consumed_tokens(self._training.num_steps) / max(1, split.text_tokens)
        if all(stage.name != "DPO" for stage in stages):
            messages.append(
                f"no preferences, so no DPO: the final model is the SFT model; add --{_PREFERENCES} ROWS"
            )
        if not self._num_benchmarks:
            messages.append(f"no benchmarks, so only held-out text is scored; add --{_ITEMS} high-signal")
        if total > 1.1 * budget.seconds:
            messages.append(
                f"the budget is too small: the run takes about {units.duration(total)}, most of it to start "
                f"its jobs; --set budget.minutes={math.ceil(2 * total / 60)}"
            )
        if split.is_short_of_cores and epochs > 2:
            messages.append(
                f"the cores cannot prepare enough text in time, so it is read about {epochs:.1f} times; "
                f"--set budget.cpus={math.ceil(epochs * budget.num_cpus)}, or pass a data set of text"
            )
        elif epochs > 4:
            doubt = "; its amount is a guess from file sizes, which --set budget.text_tokens=TOKENS replaces"
            warning = f"there is too little text for the budget, so it is read about {epochs:.0f} times"
            messages.append(warning if budget.text_tokens else warning + doubt)
        return messages
