"""The steps of one model's life cycle in tools.compare.lifecycle, each with its judgement.

    published ─► import
              ├► continued training ─► two ranks, average
              ├► LoRA with a new token
              └► LoRA ─► adapter, merge ─► DPO ─► folder, GGUF, GGUF q8_0, NF4, GPTQ

A judge must compute from an export what tokenmill computes from the checkpoint. Each limit is also a small
share of what the step changed, so that a step or an export without effect is wrong.
"""

import json
import math
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.torch
import torch
from tools.compare.lifecycle import commands
from tools.compare.lifecycle.cases import Case, Material
from tools.compare.lifecycle.judges import (
    NOT_REACHED,
    REFUSED,
    WRONG,
    Judges,
    Scores,
    VerdictError,
    distance,
    require,
    require_close,
    require_trained,
)
from tools.lib.runs import job_spec, write_yaml

from tokenmill.inference.resolving import folder_of, tokenizer_of
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.tokens.shards import TokenShard
from tokenmill.training.checkpointing.masters import exact_name

MAX_FLOAT32_NATS = 1e-4
MAX_GGUF_NATS = 2e-3
"""llama.cpp reads GELU from a table in float16, and writes its scores in 16 bits."""
MAX_BFLOAT16_NATS = 0.05
MAX_SHARE = 0.1
"""Of the distance by which a step moved the model, if its result is not rounded."""
MAX_ROUNDED_SHARE = 0.25
"""The same if it is rounded to bfloat16 or to 8 bits."""
_SEQ_LEN, _NUM_STEPS = 32, 4
_IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
_EXPORT = "tokenmill.training.checkpointing.pretrained.run_export"
_LAYOUTS: Mapping[str, Mapping[str, Any]] = {
    "float32": {"tp": 2, "sequence_parallel": True},
    "bfloat16": {"sharding": "parameters"},
}


def _open(place: str) -> tensor_files.Checkpoint:
    return tensor_files.open_folder(folder_of(place, "checkpoint"))


def _read_metrics(run: Path, job: str) -> list[dict[str, Any]]:
    paths = sorted(run.glob(f"latest/{job}/metrics/*"))
    return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def _log_likelihood(scores: Scores, ids: Sequence[int]) -> float:
    return float(scores[np.arange(len(ids) - 1), ids[1:]].sum())


@torch.no_grad()
def _compute_scores(
    config: TransformerConfig, tensors: Mapping[str, torch.Tensor], ids: Sequence[int]
) -> Scores:
    model = Transformer.from_tensors(config, {name: value.float() for name, value in tensors.items()}).eval()
    return model.logits(model(torch.tensor([ids])))[0].log_softmax(-1).numpy()


@dataclass(frozen=True)
class Stage:
    """A model that a step has made."""

    place: str
    """Its checkpoint, as ``RUN:job.checkpoint``."""
    scores: Scores
    """tokenmill's own, in float32 from the master weights."""


class Lifecycle:
    """The steps for a case in one dtype; each returns what it measured, or raises ``VerdictError``."""

    def __init__(self, case: Case, dtype: str, material: Material, judges: Judges, folder: Path) -> None:
        self._case, self._dtype, self._material, self._judges = case, dtype, material, judges
        self._folder, self._published = folder, folder / "published"
        self._tokenizer = f"{folder}/import:import.tokenizer"
        self._stages: dict[str, Stage] = {}

    def import_model(self) -> str:
        """Import the folder that transformers has written."""
        try:
            options = {"case": asdict(self._case), "dtype": self._dtype, "end_id": self._material.end_id}
            self._judges.ask("make", folder=self._published, **options)
        except VerdictError as error:
            fix = "give the options of a small model in FAMILIES of tools/compare/pretrained/families.py"
            raise VerdictError(WRONG, f"no model of {self._case.name}; {fix}: {error.detail}") from error
        shutil.copytree(self._material.folder / "tokenizer", self._published, dirs_exist_ok=True)
        job = job_spec(_IMPORT, {"model": "model"}, {"dtype": self._dtype})
        self._run("import", {"model": self._published}, {"import": job})
        ours = self._keep("import", "import").scores
        return require_close("transformers", self._score(self._published), ours, MAX_FLOAT32_NATS)

    def continue_training(self) -> str:
        """Train on; the model keeps its architecture, and its held-out loss is that of transformers."""
        before = self._stage("import")
        run = commands.run("continue-pretraining", self._folder / "trained", self._training_values())
        trained, exported = self._keep("trained", "train"), run / "latest/export/model"
        configs = [TransformerConfig(**_open(stage.place).state.model) for stage in (before, trained)]
        require(HfModel(str(exported)).config == configs[0], f"another model: {configs[1]}, not {configs[0]}")
        detail = self._judge_folder(exported, trained, before)
        (shard,) = map(TokenShard, map(str, run.glob("latest/tokens/heldout/*")))
        starts = range(0, shard.num_tokens - _SEQ_LEN, _SEQ_LEN)
        windows = [shard.read(start, start + _SEQ_LEN + 1).tolist() for start in starts]
        total = sum(map(_log_likelihood, self._judges.score([exported], windows), windows))
        gap = abs(_read_metrics(run, "train")[-1]["heldout_loss"] + total / len(windows) / _SEQ_LEN)
        limit = MAX_FLOAT32_NATS if self._dtype == "float32" else MAX_BFLOAT16_NATS
        require(gap <= limit, f"the held-out loss differs from that of transformers by {gap:.1e}")
        return f"{detail}, held-out loss {gap:.1e}"

    def change_layout(self) -> str:
        """Repeat the second half of the training on two ranks, from the state that one rank has saved."""
        trained, halfway = self._stage("trained"), self._halfway()
        values = self._training_values(start="state", parallel=_LAYOUTS[self._dtype])
        values |= {
            "inputs.model": halfway,
            "inputs.tokenizer": self._tokenizer,
            "jobs.train.resources.tasks": 2,
        }
        run = commands.run("continue-pretraining", self._folder / "two-ranks", values, num_ranks=2)
        change = distance(trained.scores, self._own_scores(halfway), is_rounded=True)
        got, is_rounded = self._score(run / "latest/export/model"), self._dtype != "float32"
        limit = (MAX_ROUNDED_SHARE if is_rounded else MAX_SHARE) * change
        return require_close("one rank", got, trained.scores, limit, is_rounded=is_rounded)

    def average(self) -> str:
        """Average two checkpoints; transformers averages their exports."""
        trained, run = self._stage("trained"), self._folder / "trained"
        job = job_spec(
            "tokenmill.training.checkpointing.average.run", {"checkpoints": "checkpoints"}, {"last": 2}
        )
        self._run("average", {"checkpoints": f"{run}:train.checkpoints"}, {"average": job})
        mean = self._keep("average", "average")
        parts = [self._export(self._halfway(), "halfway-folder"), run / "latest/export/model"]
        (want,) = self._judges.score(parts, [self._material.ids])
        got = self._score(self._export(mean.place, "average-folder"))
        return require_close("transformers' mean", got, want, _limit(mean, trained))

    def train_lora(self) -> str:
        """Fine-tune the published model with LoRA."""
        before = self._stage("import")
        config = self._tuning_config(learning_rate=0.02, lora={"rank": 4})
        conversations = self._material.folder / "conversations.jsonl"
        values = {"inputs.model": self._published, "inputs.conversations": conversations}
        commands.run("sft", self._folder / "lora", {**values, "jobs.sft.config+": config})
        tuned = self._keep("lora", "sft")
        return self._judge_folder(self._export(tuned.place, "lora-folder"), tuned, before)

    def export_adapter(self) -> str:
        """Load the adapter with PEFT, onto the published model under its own class."""
        self._stage("lora")
        commands.call("export", self._folder / "lora", self._folder / "adapter", "--format", "adapter")
        return self._judge_adapter(self._folder / "adapter")

    def merge(self) -> str:
        """Merge the adapter into the published model."""
        tuned = self._stage("lora")
        values = {"inputs.model": self._published, "inputs.adapter": f"{self._folder}/lora:sft.adapter"}
        commands.run("merge-adapter", self._folder / "merged", values)
        exported = self._export(self._keep("merged", "merge").place, "merged-folder")
        return self._judge_folder(exported, tuned, self._stage("import"))

    def add_tokens(self) -> str:
        """Fine-tune with LoRA and a new token; PEFT loads the adapter onto the resized published model."""
        conversations = self._material.folder / "conversations.jsonl"
        # It has two words, so the tokenizer cannot have it already.
        token = json.loads(conversations.read_text().splitlines()[0])["completion"]
        values = {"inputs.model": self._published, "inputs.conversations": conversations}
        config = self._tuning_config(learning_rate=0.02, lora={"rank": 4})
        self._stage("import")
        run = self._folder / "grown"
        commands.run("sft", run, {**values, "jobs.sft.config+": config, "new_tokens.tokens": [token]})
        adapter = self._folder / "grown-adapter"
        commands.call("export", run, adapter, "--format", "adapter")
        new_ids = self._judges.ask("describe_tokens", folder=adapter, text=token)
        old_size = tokenizer_of("", "", self._tokenizer).vocab_size
        require(new_ids == [old_size], f"transformers has the ids {new_ids} for the token, not {old_size}")
        ids = [*new_ids, *self._material.ids]
        places = [f"{run}:{job}.checkpoint" for job in ("sft", "add-tokens")]
        tuned, before = (Stage(place, self._own_scores(place, ids)) for place in places)
        self._judges.need("peft")
        (got,) = self._judges.score([self._published], [ids], adapter)
        return require_close("PEFT", got, tuned.scores, _limit(tuned, before))

    def train_dpo(self) -> str:
        """Train with DPO, at a learning rate whose steps bfloat16 cannot hold."""
        before = self._stage("merged")
        values = {
            "inputs.model": before.place,
            "inputs.tokenizer": self._tokenizer,
            "inputs.preferences": self._material.folder / "preferences.jsonl",
            "jobs.reference.sharding.count": 1,
            "jobs.dpo.config+": self._tuning_config(learning_rate=2e-5),
        }
        run = commands.run("dpo", self._folder / "dpo", values)
        tuned = self._keep("dpo", "dpo")
        exported = self._export(tuned.place, "dpo-folder")
        detail = self._judge_folder(exported, tuned, before)
        first = _read_metrics(run, "dpo")[0]["loss"]
        limit = MAX_FLOAT32_NATS if self._dtype == "float32" else MAX_BFLOAT16_NATS
        require(abs(first - math.log(2)) <= limit, f"the first loss is {first}, not ln 2")
        gain = self._margin(exported) - self._margin(self._folder / "merged-folder")
        require(gain > 0, f"the chosen answers gain {gain:.2g} nats on the rejected ones")
        return f"{detail}, margin {gain:+.2f}"

    def export_folder(self) -> str:
        """Export a Hugging Face folder in the dtype of the training."""
        path = self._export_planned("folder", "folder", self._dtype)
        if self._dtype == "float32":
            return self._judge_folder(path, self._stage("dpo"), self._stage("merged"))
        return self._judge_rounded(path, MAX_FLOAT32_NATS)

    def export_gguf(self) -> str:
        """Export a GGUF file in the dtype of the training."""
        path = self._export_planned("model.gguf", "gguf", self._dtype)
        return self._judge_gguf(path, is_rounded=self._dtype != "float32")

    def export_q8_0(self) -> str:
        """Export a quantized GGUF file."""
        return self._judge_gguf(self._export_planned("q8_0.gguf", "gguf", "q8_0"), is_rounded=True)

    def export_nf4(self) -> str:
        """Export a folder for bitsandbytes."""
        path = self._export_planned("nf4", "folder", "nf4")
        self._judges.need("bitsandbytes")
        return self._judge_rounded(path, MAX_BFLOAT16_NATS)

    def export_gptq(self) -> str:
        """Quantize with GPTQ, and export a folder for GPTQModel."""
        tuned = self._stage("dpo")
        self._plan_after_training(_gptq_jobs("train.checkpoint"))
        run = self._run("gptq", self._job_inputs(tuned.place), _gptq_jobs("model"))
        self._judges.need("gptqmodel")
        return self._judge_rounded(run / "latest/export/model", MAX_BFLOAT16_NATS)

    def list_controls(self) -> dict[str, Callable[[], str]]:
        """Return judgements of results that lack their training; after the steps, each must end as wrong."""

        def untrained(name: str, dtype: str) -> Path:
            return self._export(self._stage("import").place, f"untrained-{name}", "--dtype", dtype)

        def empty_adapter() -> str:
            self._stage("lora")
            folder = Path(shutil.copytree(self._folder / "adapter", self._folder / "empty-adapter"))
            path = folder / "adapter_model.safetensors"
            tensors = safetensors.torch.load(path.read_bytes())
            renamed = {name.replace(".layers.", ".other.layers."): value for name, value in tensors.items()}
            path.write_bytes(safetensors.torch.save(renamed))
            return self._judge_adapter(folder)

        def rounded_dpo() -> str:
            tuned = self._stage("dpo")
            path = self._export(tuned.place, "rounded-dpo", "--dtype", "bfloat16")
            return self._judge_folder(path, tuned, self._stage("merged"))

        def untrained_nf4() -> str:
            self._judges.need("bitsandbytes")
            return self._judge_rounded(untrained("nf4", "nf4"), MAX_BFLOAT16_NATS)

        return {
            "an adapter under other names": empty_adapter,
            "DPO without its master weights": rounded_dpo,
            "GGUF of the untrained model": lambda: self._judge_gguf(
                untrained("q8.gguf", "q8_0"), is_rounded=True
            ),
            "NF4 of the untrained model": untrained_nf4,
        }

    def _judge_folder(self, path: Path, stage: Stage, before: Stage) -> str:
        """Compare an export with its checkpoint, and all but its weights with the published model."""
        text = self._material.text
        got, want = (self._judges.ask("describe", folder=each, text=text) for each in (path, self._published))
        for key, value in want.items():
            require(got[key] == value, f"{key}: {got[key]}, but the published model has {value}")
        return require_close("transformers", self._score(path), stage.scores, _limit(stage, before))

    def _judge_adapter(self, path: Path) -> str:
        self._judges.need("peft")
        tuned = self._stage("lora")
        (got,) = self._judges.score([self._published], [self._material.ids], path)
        return require_close("PEFT", got, tuned.scores, _limit(tuned, self._stage("import")))

    def _judge_rounded(self, path: Path, limit: float) -> str:
        """Compare the judge's reading of a folder with tokenmill's, and with the unrounded model."""
        source, got, tuned = HfModel(str(path)), self._score(path), self._stage("dpo")
        ours = _compute_scores(source.config, dict(source.tensors()), self._material.ids)
        read = require_close("as read here", got, ours, limit, is_rounded=True)
        return f"{read}, {require_trained(got, tuned.scores, self._stage('import').scores)}"

    def _judge_gguf(self, path: Path, *, is_rounded: bool) -> str:
        ids, got = self._judges.score_gguf(path, self._material.text)
        begin = tokenizer_of("", "", self._tokenizer).special.begin
        ours = [*begin, *self._material.ids][: len(ids)]
        require(ids == ours, f"llama.cpp has the ids {ids[:8]}, not {ours[:8]}")
        want, before = (
            self._own_scores(self._stage(name).place, ids)[len(ids) // 2 : -1] for name in ("dpo", "import")
        )
        limit = MAX_ROUNDED_SHARE * distance(want, before, is_rounded=True) if is_rounded else MAX_GGUF_NATS
        return require_close("llama.cpp", got, want, limit, is_rounded=is_rounded)

    def _margin(self, path: Path) -> float:
        """Return the log-likelihood of the chosen answers less that of the rejected ones, by transformers."""
        pairs = self._material.pairs
        values = list(map(_log_likelihood, self._judges.score([path], pairs), pairs))
        return sum(values[::2]) - sum(values[1::2])

    def _stage(self, name: str) -> Stage:
        if name not in self._stages:
            raise VerdictError(NOT_REACHED, f"there is no model {name!r}")
        return self._stages[name]

    def _keep(self, name: str, job: str) -> Stage:
        place = f"{self._folder / name}:{job}.checkpoint"
        self._stages[name] = Stage(place, self._own_scores(place))
        return self._stages[name]

    def _halfway(self) -> str:
        return str(min(self._folder.glob("trained/jobs/train-*/progress/step-*")))

    def _own_scores(self, place: str, ids: Sequence[int] = ()) -> Scores:
        opened = _open(place)
        names = [name for name in opened.names if name.startswith("model.")]
        tensors = {name.removeprefix("model."): opened.read(exact_name(opened, name)) for name in names}
        return _compute_scores(TransformerConfig(**opened.state.model), tensors, ids or self._material.ids)

    def _score(self, path: Path) -> Scores:
        return self._judges.score([path], [self._material.ids])[0]

    def _training_values(self, **options: Any) -> dict[str, object]:
        trainer = {
            "dtype": self._dtype,
            "seq_len": _SEQ_LEN,
            "batch_size": 4,
            "microbatch_size": 2,
            "num_steps": _NUM_STEPS,
            "schedule": {"shape": "constant", "peak_learning_rate": 1e-3, "warmup_steps": 1},
            "checkpoint_every_steps": _NUM_STEPS // 2,
            "keep_checkpoints_every_steps": _NUM_STEPS // 2,
        }
        return {
            "inputs.model": self._published,
            "inputs.documents": self._material.folder / "documents.jsonl",
            "jobs.tokens.config.heldout_share": 0.05,
            "jobs.train.config.trainer": trainer | options,
        }

    def _tuning_config(self, **options: Any) -> dict[str, Any]:
        return {
            "dtype": self._dtype,
            "num_steps": _NUM_STEPS,
            "batch_size": 4,
            "heldout_examples": 0,
            **options,
        }

    def _write_recipe(self, name: str, inputs: Mapping[str, object], jobs: Mapping[str, Any]) -> Path:
        recipe = {"name": name, "inputs": {key: str(value) for key, value in inputs.items()}, "jobs": jobs}
        return write_yaml(self._folder / f"{name}.yaml", recipe)

    def _run(self, name: str, inputs: Mapping[str, object], jobs: Mapping[str, Any]) -> Path:
        return commands.run(self._write_recipe(name, inputs, jobs), self._folder / name, {})

    def _job_inputs(self, model: Path | str) -> dict[str, object]:
        return {
            "model": model,
            "tokenizer": self._tokenizer,
            "tokens": f"{self._folder}/trained:tokens.train",
        }

    def _plan_after_training(self, jobs: Mapping[str, Any]) -> None:
        """Plan jobs behind a training of the published model, where a refusal is still in time."""
        self._stage("trained")
        inputs, config = {"checkpoint": "model", "tokens": "tokens"}, {"trainer": {"seq_len": _SEQ_LEN}}
        train = {"entry": "tokenmill.training.continued.run", "inputs": inputs, "config": config}
        jobs = {"train": {**train, "layout": "gang", "resources": {"tasks": 1}}, **jobs}
        recipe = self._write_recipe("planned", self._job_inputs(self._published), jobs)
        commands.plan(recipe, self._folder / "planned", {})

    def _export(self, place: str, name: str, *options: str) -> Path:
        commands.call("export", place, self._folder / name, "--tokenizer", self._tokenizer, *options)
        return self._folder / name

    def _export_planned(self, name: str, kind: str, dtype: str) -> Path:
        """Export the last model if the plan allows it; what the plan refuses, the command must refuse too."""
        place, options = self._stage("dpo").place, ("--format", kind, "--dtype", dtype)
        try:
            self._plan_after_training({"export": _export_job("train.checkpoint", format=kind, dtype=dtype)})
        except VerdictError as refusal:
            if refusal.verdict != REFUSED:
                raise
            commands.call(
                "export",
                place,
                self._folder / name,
                "--tokenizer",
                self._tokenizer,
                *options,
                failure=REFUSED,
            )
            raise VerdictError(
                WRONG, f"the export is written, but its plan fails: {refusal.detail}"
            ) from refusal
        return self._export(place, name, *options)


def _limit(stage: Stage, before: Stage) -> float:
    """Return the limit for an export that is not rounded; a step that changed nothing is wrong."""
    change = distance(stage.scores, before.scores)
    require(change > MAX_FLOAT32_NATS, f"the step moved the model by only {change:.1e} nats")
    return min(MAX_FLOAT32_NATS, MAX_SHARE * change)


def _export_job(source: str, **config: str) -> dict[str, Any]:
    return job_spec(_EXPORT, {"checkpoint": source, "tokenizer": "tokenizer"}, config)


def _gptq_jobs(source: str) -> dict[str, Any]:
    config = {"num_sequences": 16, "seq_len": 2 * _SEQ_LEN, "group_size": 32}
    inputs = {"checkpoint": source, "tokens": "tokens"}
    return {
        "round": job_spec("tokenmill.inference.quantization.gptq.run", inputs, config),
        "export": _export_job("round.checkpoint", dtype="gptq"),
    }


STEPS: Mapping[str, Callable[[Lifecycle], str]] = {
    "import": Lifecycle.import_model,
    "continued training": Lifecycle.continue_training,
    "two ranks": Lifecycle.change_layout,
    "average": Lifecycle.average,
    "LoRA": Lifecycle.train_lora,
    "PEFT adapter": Lifecycle.export_adapter,
    "merge": Lifecycle.merge,
    "new tokens": Lifecycle.add_tokens,
    "DPO": Lifecycle.train_dpo,
    "folder": Lifecycle.export_folder,
    "GGUF": Lifecycle.export_gguf,
    "GGUF q8_0": Lifecycle.export_q8_0,
    "NF4": Lifecycle.export_nf4,
    "GPTQ": Lifecycle.export_gptq,
}
"""Column of the table -> its step, in the order in which they run."""
