"""Alignment: the manual's commands at their real size against their plan, deadlocks, and values.

A job at its real size runs its entry on one rank. Only the other ranks and the files of weights are made up.
"""

import collections
import contextlib
import functools
import json
import random
import re
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.lib import alignment_jobs as jobs
from tools.lib.flags_as_set import replace_flags
from tools.lib.program import ROOT, new_row
from tools.lib.tasks import piece_of
from tools.null_cuda import one_rank
from tools.null_cuda.cases import EIGHT_H100, Rows, case, command, planned_model, same_as_cpu, within_plan
from tools.null_cuda.device import counting
from tools.null_cuda.replay import replay_rows

from tokenmill import recipes
from tokenmill.alignment import loop, model, session, sft
from tokenmill.alignment.configs import OfflineConfig, TuningConfig
from tokenmill.alignment.examples import SPLITS, Answer, Example, Kind, open_output
from tokenmill.alignment.method import Method
from tokenmill.alignment.planning.fit import choose, setup_of
from tokenmill.alignment.preparing.lengths import USUAL_TOKENS
from tokenmill.alignment.reinforcement.sampling import SampleRequest
from tokenmill.alignment.result import TunedWeights
from tokenmill.alignment.saver import Saver
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import SCORE, Role
from tokenmill.api.estimates import check_estimates, fit_recipe
from tokenmill.config import values
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.devices import capped_allocator
from tokenmill.run_folder.jobs.job import Job, Recipe, Task
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.planning import job_start
from tokenmill.training.planning.fitting import usable_bytes

__all__ = ["load", "numbered", "run_steps"]

_QWEN3_30B_A3B = {
    "model_type": "qwen3_moe",
    "vocab_size": 151_936,
    "hidden_size": 2048,
    "num_hidden_layers": 48,
    "num_attention_heads": 32,
    "num_key_value_heads": 4,
    "head_dim": 128,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 768,
    "norm_topk_prob": True,
    "max_position_embeddings": 40_960,
    "rms_norm_eps": 1e-6,
    "rope_theta": 1e6,
}
_MODELS = {
    "LLAMA_8B": preset("llama-8b", 128_256),
    "LLAMA_70B": preset("llama-70b", 128_256),
    "QWEN3_30B_A3B": read_config(_QWEN3_30B_A3B, where="Qwen3-30B-A3B")[0],
}
_NUM_HELDOUT = 256


def numbered(completions: Sequence[str], **_: Any) -> list[float]:
    """A reward that differs where answers do not."""
    return [float(number) for number in range(len(completions))]


# The manual's commands


_SFT_FLAGS = {
    "sft": ("LLAMA_8B", "--gpus 8"),
    "large": ("LLAMA_70B", "--gpus 64"),
    "qlora": ("LLAMA_70B", "--qlora --gpus 1"),
}
"""The guide's command has a small model, and its text gives the flags for these."""


def _read_lines() -> Iterator[tuple[str, str]]:
    """Name of the case and arguments of every fine-tuning for which the manual names GPUs."""
    guide = (ROOT / "docs/guide/fine-tune.md").read_text()
    for name, (size, flags) in _SFT_FLAGS.items():
        assert flags in guide, f"docs/guide/fine-tune.md no longer advises {flags}"
        yield name, f"run sft --model {size} --data chats.jsonl {flags}"
    text = (ROOT / "docs/reference/reinforcement-learning.md").read_text().replace("\\\n", " ")
    for line, recipe in re.findall(r"^tokenmill ((?:run|plan) (\S+) .*gpus.*)", text, re.MULTILINE):
        if "vllm" not in line:  # its servers cannot run on the stand-in
            with_files = line.replace("ROWS", "chats.jsonl").replace("PAIRS", "pairs.parquet")
            yield "maths" if recipe == "grpo" else recipe, with_files


def _commands() -> Iterator[tuple[str, str, list[str]]]:
    """Name of the case, recipe and overrides of each of those commands."""
    for name, line in _read_lines():
        words = replace_flags(shlex.split(line))
        yield name, words[1], [words[place + 1] for place, word in enumerate(words) if word == "--set"]


def _write_examples(job: Job, max_tokens: int, tokenizer: jobs.Files) -> jobs.Files:
    """Examples of the greatest length whose tokens all count: the case that the plan is for."""
    kind: Kind = "prompts" if "num_samples" in job.config else "conversations"
    if job.entry.split(".")[-2] in ("dpo", "reference", "reward_model"):
        kind = "preferences"
    length = max_tokens - 2 - 2 * ("reward_model" in job.entry)  # which adds two end tokens
    answers = [Answer([5] * length, reference=0.0)] * (1 + (kind == "preferences"))
    task = jobs.task_of(Path("examples").absolute(), {})
    for split in SPLITS:
        with open_output(task, split, kind, load_tokenizer(tokenizer).sha256, max_tokens) as file:
            for number in range(_NUM_HELDOUT):
                prompt = Example([number + 1] * max_tokens, columns={"prompt": "?", "answer": "1"})
                file.write((prompt if kind == "prompts" else Example([3, 4], answers)).line())
    return tuple(piece_of(Path(task.job_url, each["path"]), name=each["name"]) for each in task.outputs)


@contextlib.contextmanager
def _alone(sizes: TransformerConfig, task: Task) -> Iterator[list[session.Session]]:
    """Make up other ranks and checkpoints, and let answers run to their limit; yields the sessions."""
    sessions: list[session.Session] = []
    make_session, make_request = session.Session, SampleRequest.of

    def opened(pieces: jobs.Files) -> Any:
        source = one_rank.source(sizes)
        if pieces == task.inputs("reward_model"):
            read, source.names = source.read, (SCORE,)
            source.read = lambda name, offset=None, shape=(1, sizes.hidden_size): read(name, offset, shape)
        return source

    def hand_over(_: object, method: Method, *__: object) -> None:
        updater = method.updaters[0]
        tuned = TunedWeights(updater.model, updater.held())
        if updater.model.role.lora is None:
            collections.deque(tuned.complete(), maxlen=0)

    def keep(*arguments: Any, **named: Any) -> session.Session:
        sessions.append(make_session(*arguments, **named))
        return sessions[-1]

    def connect(_: object, mesh: Any, *__: object, **___: object) -> Any:
        return contextlib.nullcontext(one_rank.world_of(task.rank, mesh))

    with (
        mock.patch.object(tensor_files, "open_pieces", opened),
        mock.patch.object(loop, "_hand_over", hand_over),
        mock.patch.object(loop, "keep_base", return_value=""),  # the checkpoint has no files
        mock.patch.object(Saver, "save"),  # it would wait for the shards of the other ranks
        mock.patch.multiple(session, connect=connect, Session=keep),
        mock.patch.object(SampleRequest, "of", lambda *each: replace(make_request(*each), stop_ids=())),
        # only the last stage of a pipeline has a loss
        mock.patch.object(
            model, "gather_objects", lambda own, group: [own or [("loss", [0.0])]] * group.size
        ),
    ):
        yield sessions


def _fits(recipe: str, overrides: Sequence[str], name: str) -> Rows:
    return run_steps(*load(recipe, overrides), name)


def load(recipe: str, overrides: Sequence[str]) -> tuple[Recipe, TransformerConfig]:
    """Make up the inputs of a recipe that tunes one of ``_MODELS``; return it and the model's sizes."""
    paths = dict(each.split("=", 1) for each in overrides if each.startswith("inputs."))
    sizes = _MODELS[paths["inputs.model"]]
    jobs.write_sizes(Path(paths.pop("inputs.model")), sizes)
    for path in paths.values():
        Path(path).write_text("{}\n")
    return recipes.load_recipe(recipe, overrides), sizes


def _of_chat_model(name: str) -> Rows:
    recipe = recipes.load_recipe("chat-model", EIGHT_H100, need_inputs=False)
    return run_steps(recipe, planned_model(recipe), name)


def run_steps(
    recipe: Recipe, sizes: TransformerConfig, name: str, *, num_steps: int = 1, hardware: str = ""
) -> Rows:
    """Run some steps of a job, its held-out examples and its result, on the plan's fullest rank."""
    loaded, estimates = fit_recipe(recipe, recipe.name, "run", hardware)
    check_estimates(estimates)
    by_name, planned = {job.name: job for job in loaded.jobs}, estimates[name].values
    job = prepare = by_name[name]
    while "max_tokens" not in prepare.config:
        prepare = by_name[prepare.inputs["examples"].partition(".")[0]]
    max_tokens = prepare.config["max_tokens"]
    if max_tokens == "auto":  # the plan has found no long row
        max_tokens = USUAL_TOKENS[prepare.config["kind"]]
    tokenizer = jobs.write_model(Path.cwd())["tokenizer"]
    inputs = {key: jobs.write_rows(Path(f"{key}.jsonl").absolute(), [{}]) for key in job.inputs}
    inputs |= {
        key: (replace(inputs[key][0], name=f"checkpoint/{key}"),) for key in job.config.get("models", ())
    }
    inputs |= {
        "tokenizer": tokenizer,
        "examples": _write_examples(job, max_tokens, tokenizer),
    }
    size = job.resources.tasks if job.layout == "gang" else 1
    fullest = max(planned["memory"].values(), key=lambda parts: sum(parts.values()))["pp_rank"]
    rank = fullest * size // job.config["parallel"]["pp"]
    task = replace(jobs.task_of(Path(name).absolute(), inputs), job=job, rank=rank, world_size=size)
    config = {**job.config, **({"num_steps": num_steps} if "num_steps" in job.config else {})}
    if config.get("batch_size") == "auto":  # the plan is for the largest
        config["batch_size"] = OfflineConfig().max_batch_size
    if "num_steps" in config:
        config["num_shown_answers"] = 0  # decoding in plain mode takes long, and only runs below the peak
    if "method" in config:
        config["rewards"] = [*config["rewards"], {"kind": "function", "function": f"{__name__}.numbered"}]
    with _alone(sizes, task) as sessions, counting() as counts:
        jobs.run_task(job.entry, config, task)
    fit = sessions[0].fit
    assert not (config.get("plain") and counts.triton + counts.graphs), "plain mode took a fast path"
    assert fit is not None
    assert str(fit) == estimates[name].summary, f"the job chose {fit}"
    work = f"{', '.join(map(str, fit.options().values()))}; {counts.reserved_bytes / 1e9:.1f} GB reserved"
    yield within_plan(work, counts.peak_bytes, planned["total_bytes"])


def _register_commands() -> None:
    for name, recipe, overrides in _commands():
        for job in recipes.load_recipe(recipe, overrides, need_inputs=False).jobs:
            if job.resources.gpus and (recipe, job.name) != ("rlhf", "sft"):
                register = case(f"{name}: {job.name}", mode="count", is_quick=name == "sft")
                fewer = ["jobs.compare.config.max_prompts=32"] * (job.name == "compare")  # 256 take minutes
                register(functools.partial(_fits, recipe, [*overrides, *fewer], job.name))
    for name in ("sft", "reference", "dpo"):
        case(f"chat-model: {name}", mode="count")(functools.partial(_of_chat_model, name))
    found = {name: (recipe, overrides) for name, recipe, overrides in _commands()}
    for name, key, options in _VARIANTS:
        recipe, overrides = found[name]
        more = [*overrides, *(f"jobs.{key}.config.{each}" for each in options)]
        case(f"{name} with {', '.join(options)}", mode="count")(functools.partial(_fits, recipe, more, key))


_VARIANTS = (
    ("large", "sft", ("parallel={tp: 8, pp: 2}",)),
    ("sft", "sft", ("lora.rank=16",)),
    ("sft", "sft", ("triton=false",)),
    ("sft", "sft", ("plain=true",)),
    ("sft", "sft", ("dtype=float32",)),
    ("sft", "sft", ("parallel.sharding=optimizer",)),
    ("maths", "policy", ("offload=true",)),
    ("maths", "policy", ("lora.rank=16", "nf4=true")),
)
_register_commands()


@case("QLoRA on the experts of Qwen3-30B-A3B", mode="count")
def experts_in_40_gb() -> Rows:
    """The job sees a GPU of 40 GB, and torch's allocator fails beyond the usable part of that."""
    flags = "--qlora --lora-experts --gpus 1"
    assert flags in (ROOT / "docs/guide/fine-tune.md").read_text(), f"the guide no longer advises {flags}"
    words = replace_flags(shlex.split(f"run sft --model QWEN3_30B_A3B --data chats.jsonl {flags}"))
    overrides = [words[place + 1] for place, word in enumerate(words) if word == "--set"]
    gpu = load_hardware("a100-40gb")
    share = usable_bytes(gpu.memory_bytes, gpu.reserved_bytes) / torch.cuda.mem_get_info()[1]
    torch.cuda.init()  # type: ignore[no-untyped-call]
    with (
        capped_allocator(torch.device("cuda", 0), share),
        mock.patch.object(job_start, "describe_gpu", return_value=gpu),
    ):
        yield from run_steps(*load("sft", overrides), "sft", hardware=gpu.name)


# Syncs and deadlocks


def _two_steps(options: Mapping[str, Any], world_size: int, rank: int) -> model.ExampleModel:
    config = values.build(TuningConfig, {"microbatch_tokens": 64, **options}, "config")
    source = one_rank.source(replace(preset("llama-10m", 512), num_layers=4, attention_soft_cap=30.0))
    world = one_rank.world_of(rank, config.parallel.mesh(world_size))
    tuned = model.ExampleModel(source, world, config, Role(learns=True, lora=config.lora))
    updater = Updater(tuned, config, 2)
    batch = [Example([1] * (3 + number), [Answer([2] * 40)]) for number in range(7)]
    for step in (1, 2):
        updater.update(step, tuned.run(*sft.objective(tuned, batch), learn=True))
    tuned.outputs(batch)
    return tuned


@case(mode="count", is_quick=True)
def syncs() -> Rows:
    """The host waits once for a batch, however many microbatches and answers it has."""
    tuned = _two_steps({}, 1, 0)
    batch = [Example([1] * 9, [Answer([2] * 20), Answer([3] * 30)])] * 16
    with counting() as counts:
        tuned.learn_each(batch, lambda _, logprobs: {"loss": logprobs.sum()})
    yield new_row("learning from 16 microbatches", counts.syncs, "syncs", at_most=1)
    with counting() as counts:
        tuned.outputs(batch)
    yield new_row("scoring them", counts.syncs, "syncs", at_most=1)
    tuned = _two_steps({"lora": {"rank": 2, "dropout": 0.1}}, 1, 0)
    with counting() as counts:
        tuned.learn_each(batch, lambda _, logprobs: {"loss": logprobs.sum()})
    yield new_row("learning from them with dropout", counts.syncs, "syncs", at_most=1)


@case(mode="count")
def rows_of_any_length() -> Rows:
    """Ever new shapes fragment the allocator's memory; the choice that fills a GPU most must survive that."""
    config, sizes, draw = TuningConfig(batch_size=96), _MODELS["LLAMA_8B"], random.Random(0)
    asked = setup_of(config, {"checkpoint": sizes}, max_tokens=2048, world_size=8, is_gpu=True)
    fit = choose(asked, usable_bytes(torch.cuda.get_device_properties(0).total_memory))
    config = replace(config, parallel=fit.setup.parallel, microbatch_tokens=fit.setup.microbatch_tokens)
    world = one_rank.world_of(0, config.parallel.mesh(8))
    with counting() as counts:
        tuned = model.ExampleModel(one_rank.source(sizes), world, config, Role(learns=True))
        updater = Updater(tuned, config, 20)
        for step in range(1, 21):
            lengths = [(draw.randint(1, 512), draw.randint(1, 1536)) for _ in range(config.batch_size)]
            batch = [Example([1] * prompt, [Answer([2] * answer)]) for prompt, answer in lengths]
            updater.update(step, tuned.run(*sft.objective(tuned, batch), learn=True))
    retries = torch.cuda.memory_stats()["num_alloc_retries"]
    work = f"20 steps, {counts.reserved_bytes / 1e9:.1f} GB reserved, {retries} retries of the allocator"
    yield new_row(work, counts.peak_bytes / 1e9, "GB", 2, at_most=round(fit.peak.total / 1e9, 2))


def _no_hang(world_size: int, options: Mapping[str, Any]) -> Rows:
    return replay_rows("two steps", functools.partial(_two_steps, options, world_size), world_size)


_LAYOUTS: Mapping[str, tuple[int, dict[str, Any]]] = {
    "pp 2, tp 2": (4, {"parallel": {"pp": 2, "tp": 2}}),
    "pp 3, dp 2": (6, {"parallel": {"pp": 3}}),
    "dp 3, sharded QLoRA": (3, {"parallel": {"sharding": "parameters"}, "lora": {"rank": 2}, "nf4": True}),
}
for _name, _layout in _LAYOUTS.items():
    case(_name, mode="count")(functools.partial(_no_hang, *_layout))


# Values

_BASE = preset("test", 320)
_OTHER_MODELS = {
    "window": replace(_BASE, sliding_window=4),
    "experts": replace(_BASE, experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=16)),
    "Mamba-2": replace(
        _BASE, intermediate_size=0, mamba=MambaConfig(num_heads=4, head_dim=16, state_size=16)
    ),
}


def _same(method: str, options: Mapping[str, Any], sizes: str = "", at_most: float = 1e-5) -> Rows:
    module, kind, config = jobs.METHODS[method]
    with mock.patch.object(torch.cuda, "is_available", return_value=False):
        inputs = jobs.small_inputs(Path.cwd())[kind]
    if sizes:
        Path("other").mkdir()
        inputs["checkpoint"] = jobs.write_model(Path("other").absolute(), _OTHER_MODELS[sizes])["checkpoint"]

    def tuned(device: str) -> list[float]:
        small = {"dtype": "float32", "num_steps": 2, "batch_size": 2, "heldout_examples": 1}
        small["checkpoint_every_steps"] = 1
        own = {**config, **small, "device": device, **options}
        records = jobs.metrics_of(jobs.run_job(module, own, Path(tempfile.mkdtemp(dir=Path.cwd())), **inputs))
        return [record[key] for record in records for key in ("loss", "gradient_norm")]

    yield same_as_cpu("loss and norm", tuned, at_most=at_most)


for _name in jobs.METHODS:
    case(_name, mode="compute", is_quick=_name == "dpo")(functools.partial(_same, _name, {}))
for _name in _OTHER_MODELS:
    case(f"reward model, {_name}", mode="compute")(functools.partial(_same, "reward model", {}, _name))
case("QLoRA on experts", mode="compute")(
    functools.partial(_same, "qlora", {"lora": {"rank": 8, "experts": True}}, "experts")
)
case("GRPO with QLoRA on experts", mode="compute")(
    functools.partial(_same, "grpo", {"lora": {"rank": 2, "experts": True}, "nf4": True}, "experts")
)
case("dpo without Triton", mode="compute")(functools.partial(_same, "dpo", {"triton": False}))
case("grpo in plain mode", mode="compute")(functools.partial(_same, "grpo", {"plain": True}))
case("grpo with offload", mode="compute")(functools.partial(_same, "grpo", {"offload": True}))
case("sft in bfloat16", mode="compute")(functools.partial(_same, "sft", {"dtype": "bfloat16"}, "", 2e-2))


@case("tokenmill run", mode="compute", num_gpus=2)
def whole_recipe() -> Rows:
    """The recipe rlhf with nothing but GPUs: every job logs its device, bfloat16 and what it chose."""
    small = "{num_steps: 1, batch_size: 2, heldout_examples: 1}"
    settings = [f"{job}.config={small}" for job in ("sft", "reward")]
    settings += [
        "policy.config.heldout_examples=1",
        "policy.config.batch_size=4",
        "policy.config.num_steps=1",
    ]
    settings += ["compare.config.max_prompts=2", "compare.config.num_samples=1", "sft.resources.tasks=2"]
    settings += [f"{job}.resources.gpus=1" for job in ("sft", "reward", "policy")]
    arguments = jobs.small_recipe("rlhf", Path.cwd(), "policy")
    command([*arguments, "--run-dir", "run", *(f"--set=jobs.{each}" for each in settings)])
    logs = [
        path.read_text()
        for job in ("sft", "reward", "policy", "compare")
        for path in Path("run/jobs").glob(f"{job}-*/logs/*.log")
    ]
    is_right = [
        bool(re.match(r".*device cuda:.*dtype bfloat16(?s:.*)microbatch_tokens=", log)) for log in logs
    ]
    yield new_row("logs that begin with a GPU and bfloat16", sum(is_right), "logs", at_least=5)
    [table] = Path("run/latest/compare/comparison").glob("table*")
    yield new_row("models compared", len(json.loads(table.read_text())), "rows", at_least=2)
