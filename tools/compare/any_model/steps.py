"""The steps of one model type in tools.compare.any_model, each judged by transformers or PEFT.

    published ─► import ─► a step of SFT ─► export, generation
              └► for the most popular families: FSDP with a kill, LoRA, bfloat16

The SFT is one step of SGD over all examples, with recomputation. A plain loop on the published model
repeats it.
"""

import copy
import json
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tools.compare.any_model.configs import build_small_model
from tools.compare.lifecycle import commands
from tools.compare.lifecycle.cases import SIZES, Material
from tools.compare.lifecycle.judges import LATE, REFUSED, WRONG, VerdictError, require
from tools.compare.pretrained.families_peer import torch, transformers
from tools.lib.runs import job_spec, write_yaml

import tokenmill
from tokenmill.alignment.examples import Examples, tokenizer_sha256_of
from tokenmill.alignment.model import ExampleModel
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import load_model
from tokenmill.inference.resolving import folder_of
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Piece

MAX_NATS = 1e-4
"""Largest difference of a log-probability in float32."""
MAX_SHARE = 0.02
"""Of the distance by which a training moved the model."""
MAX_BFLOAT16_NATS = 0.05
"""Difference of the mean loss in bfloat16."""
MAX_BFLOAT16_SHARE = 0.5
"""Of the distance by which a plain loop moves the log-probabilities. Without an update the share is 1."""
_MIN_CHANGE_SHARE = 0.01
"""A tensor's change counts as at least this share of the largest, since some gradients are only noise."""
_BFLOAT16_NORM_EPS = dict.fromkeys(("gemma4", "qwen3_5", "qwen3_5_moe", "qwen3_next"), 0.01)
"""Their small heads give norms inputs near zero, whose gradients rounding changes as a whole. With the
published 1e-6, transformers' own gradient in bfloat16 is off by 0.3 to 5 times its size."""
_LEARNING_RATE = 0.02
_SGD = {"kind": "torch.optim.SGD", "weight_decay": 0.0}
_EXPORT = "tokenmill.training.checkpointing.pretrained.run_export"
_NUM_EXAMPLES = 8


def _score(model: Any, ids: Sequence[int]) -> Any:
    with torch.no_grad():
        return model(input_ids=torch.tensor([ids]), use_cache=False).logits[0].float().log_softmax(-1)


def _distance(first: Any, second: Any) -> float:
    return float((first - second).abs().max())


def _list_wrong_tensors(start: Any, found: Any, expected: Any) -> list[str]:
    """Return the names of the tensors whose change from ``start`` differs from the expected change."""
    before, ours, theirs = (each.state_dict() for each in (start, found, expected))

    def measure(first: Any, second: Any) -> float:
        # Equal infinities, as in a mask, give NaN.
        differences = torch.where(first == second, 0, first.double() - second.double())
        return float(differences.square().mean().sqrt()) if first.numel() else 0.0

    changes = {name: measure(theirs[name], before[name]) for name in ours}
    floor = _MIN_CHANGE_SHARE * max(changes.values())
    wrong = []
    for name, value in theirs.items():
        size = measure(value.double().nan_to_num(0, 0, 0), torch.zeros(()))
        rounding = torch.finfo(torch.float32).eps * size
        if not measure(ours[name], value) <= MAX_SHARE * max(changes[name], floor) + rounding:
            wrong.append(name)
    return wrong


def _compute_logits(model: Any, ids: Any, rounded: Any) -> Any:
    """Return a model's logits; with ``rounded`` that copy computes them, from the model's master weights."""
    options = {"input_ids": ids, "use_cache": False}
    if rounded is None:
        return model(**options).logits
    weights = {name: value.to(rounded.get_parameter(name).dtype) for name, value in model.named_parameters()}
    return torch.func.functional_call(rounded, weights, (), options).logits.float()


def _load(folder: Path, dtype: Any = torch.float32) -> Any:
    """Load a folder by the class that its config names; a tensor that is missing or unused is wrong."""
    name = json.loads((folder / "config.json").read_text())["architectures"][0]
    options = {"dtype": dtype, "attn_implementation": "eager", "output_loading_info": True}
    model, info = getattr(transformers, name).from_pretrained(folder, **options)
    faults = {key: sorted(map(str, names))[:3] for key, names in info.items() if names}
    require(not faults, f"tensors do not fit the class: {faults}")
    return model.eval()


def _read_losses(run: Path) -> list[float]:
    lines = (
        line for path in sorted(run.glob("latest/sft/metrics/*")) for line in path.read_text().splitlines()
    )
    return [row["loss"] for row in map(json.loads, lines) if row.get("loss") is not None]


class Steps:
    """The steps for a type; each returns what it measured, or raises ``VerdictError``.

    Attributes:
        decoding: how the imported model runs, once ``import_model`` has seen it.
    """

    def __init__(self, name: str, material: Material, folder: Path, norm_eps: float | None = None) -> None:
        self._name = name
        self._material = material
        self._folder = folder
        self._published = folder / "published"
        self._through = f"{self._published}#implementation=transformers"
        self._model: Any = None
        self._failure = ""
        self.decoding = ""
        try:
            self._model = build_small_model(name, SIZES["vocab_size"], material.end_id, norm_eps)
            self._before = _score(self._model, material.ids)
            self._model.save_pretrained(self._published)
        except Exception as error:  # the plan must then refuse the type's default config
            self._failure = " ".join(f"{type(error).__name__}: {error}".split())[:200]
            self._published.mkdir(parents=True, exist_ok=True)
            (self._published / "config.json").write_text(json.dumps({"model_type": name}))
            import_module("safetensors.torch").save_file({}, self._published / "model.safetensors")
        shutil.copytree(material.folder / "tokenizer", self._published, dirs_exist_ok=True)

    def _write_recipe(self, name: str, model: str, config: Mapping[str, Any], num_ranks: int = 1) -> Path:
        inputs = {"checkpoint": "model", "tokenizer": "examples.tokenizer", "examples": "examples.examples"}
        options: dict[str, Any] = {
            "batch_size": _NUM_EXAMPLES,
            "num_steps": 1,
            "learning_rate": _LEARNING_RATE,
        }
        options |= {"schedule": "constant", "warmup_share": 0.0, "optimizer": _SGD, "microbatch_tokens": 96}
        rows = {"kind": "conversations", "heldout_share": 0.0}
        jobs = {
            "examples": job_spec(
                "tokenmill.alignment.prepare.run", {"rows": "rows", "tokenizer": "model"}, rows
            ),
            "sft": {
                "entry": "tokenmill.alignment.sft.run",
                "inputs": inputs,
                "config": {**options, **config},
            },
            "export": job_spec(_EXPORT, {"checkpoint": "sft.checkpoint", "tokenizer": "examples.tokenizer"}),
        }
        jobs["sft"] |= {"layout": "gang", "resources": {"tasks": num_ranks}}
        given = {"model": model, "rows": str(self._material.folder / "conversations.jsonl")}
        path = self._folder / f"{name}.yaml"
        write_yaml(path, {"name": name, "inputs": given, "jobs": jobs})
        return path

    def _run(self, name: str, model: str, config: Mapping[str, Any]) -> Path:
        run = self._folder / name
        try:
            tokenmill.run(
                str(self._write_recipe(name, model, config)), str(run), executor="local", quiet=True
            )
        except tokenmill.TokenmillError as error:
            is_early = not any(run.glob("jobs/*/logs/*")) and bool(error.fix)
            detail = f"{error.what}: {error.got}" if error.got else error.what
            raise VerdictError(
                REFUSED if is_early else LATE, " ".join((detail if is_early else str(error)).split())
            ) from error
        return run

    def import_model(self) -> str:
        """Run import, SFT and export through transformers; the imported model has the published scores."""
        run = self._run("sft", self._through, {"parallel": {"recompute": "full"}})
        require(not self._failure, f"accepted, but transformers builds no small model: {self._failure}")
        opened = tensor_files.open_folder(folder_of(f"{run}:import-model.checkpoint", "checkpoint"))
        config = TransformerConfig(**opened.state.model)
        assert config.transformers is not None
        self.decoding = "packed" if config.transformers.attention else "own cache"
        if not config.transformers.attention and not config.transformers.cache:
            self.decoding = "no cache"
        tensors = {name.removeprefix("model."): opened.read(name) for name in opened.names}
        model = Transformer.from_tensors(config, tensors).eval()
        with torch.no_grad():
            ours = model.logits(model(torch.tensor([self._material.ids])))[0].log_softmax(-1)
        gap = _distance(ours, self._before)
        require(gap <= MAX_NATS, f"log-probabilities differ by {gap:.1e}")
        return f"{gap:.1e} nats"

    def _train_plainly(
        self, run: Path, num_steps: int, rate: float = _LEARNING_RATE, *, in_bfloat16: bool = False
    ) -> tuple[Any, list[float]]:
        """Return the published model after steps of SGD on a run's examples, and its losses."""
        [path] = run.glob("latest/examples/examples/train*")
        piece = Piece(url=str(path), name=path.name, file_index=0, start=0, end=0, num_bytes=0)
        examples = Examples([piece], "train", ["conversations"], tokenizer_sha256_of(str(path)))
        model = copy.deepcopy(self._model)
        rounded = _load(self._published, torch.bfloat16) if in_bfloat16 else None
        optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], rate)
        losses = []
        for _ in range(num_steps):
            terms = []
            for example in examples.read(range(len(examples))):
                [answer] = example.answers
                ids = torch.tensor([[*example.prompt, *answer.ids]])
                logits = _compute_logits(model, ids[:, :-1], rounded)[0, len(example.prompt) - 1 :]
                own = torch.nn.functional.cross_entropy(logits, torch.tensor(answer.ids), reduction="none")
                terms.append(own[torch.tensor(answer.mask or [1] * len(own)).bool()])
            loss = torch.cat(terms).mean()
            optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            losses.append(loss.item())
        return model, losses

    def _require_trained(self, exported: Any, expected: Any) -> str:
        after = _score(expected, self._material.ids)
        gap = _distance(_score(exported, self._material.ids), after)
        change = _distance(after, self._before)
        detail = f"{gap:.1e} nats, after a change of {change:.1e}"
        require(change > 0 and gap <= MAX_SHARE * change, detail)
        return detail

    def tune(self) -> str:
        """The loss of the step is that of the published model."""
        self._expected, [loss] = self._train_plainly(self._folder / "sft", 1)
        gap = abs(_read_losses(self._folder / "sft")[0] - loss)
        require(gap <= MAX_NATS, f"the loss differs by {gap:.1e}")
        return f"{gap:.1e} nats"

    def export(self) -> str:
        """The export has the published class, the weights of the plain step, and all that was only kept."""
        self._exported = exported = _load(self._folder / "sft/latest/export/model")
        require(type(exported) is type(self._model), f"a {type(exported).__name__}")
        wrong = _list_wrong_tensors(self._model, exported, self._expected)
        require(not wrong, f"{len(wrong)} tensors have changed otherwise, such as {wrong[:3]}")
        return self._require_trained(exported, self._expected)

    def generate(self) -> str:
        """Every token of three greedy sequences, decoded together, is the likeliest one in transformers."""
        engine = load_model(f"{self._folder / 'sft'}:sft.checkpoint", EngineConfig(device="cpu")).engine
        prompts = [Prompt(name=str(size), ids=tuple(self._material.ids[:size])) for size in (1, 6, 19)]
        found = engine.generate(
            prompts, max_new_tokens=10, sampling=SamplingConfig(temperature=0), num_samples=1
        )
        gap = 0.0
        for prompt, [text] in zip(prompts, found, strict=True):
            require(len(text.ids) == 10, f"{len(text.ids)} tokens")
            scores = _score(self._exported, [*prompt.ids, *text.ids[:-1]])[len(prompt.ids) - 1 :]
            gap = max(gap, float((scores.amax(-1) - scores[range(len(scores)), list(text.ids)]).max()))
        require(gap <= MAX_NATS, f"a token is {gap:.1e} nats less likely than the best")
        return f"{gap:.1e} nats"

    def shard(self) -> str:
        """Three steps with FSDP and recomputation on two ranks, which are killed in the third."""
        parallel = {"sharding": "parameters", "recompute": "full"}
        config = {"num_steps": 3, "checkpoint_every_steps": 1, "parallel": parallel, "microbatch_tokens": 48}
        recipe = self._write_recipe("fsdp", str(self._published), config, num_ranks=2)
        run = self._folder / "fsdp"
        killed = self._folder / "killed"
        original = ExampleModel.run
        calls: list[None] = []

        def run_and_die(model: ExampleModel, *arguments: Any, learn: bool) -> dict[str, float]:
            result = original(model, *arguments, learn=learn)
            calls.extend([None] * learn)
            if len(calls) == 3:
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            return result

        try:
            with patch.object(ExampleModel, "run", run_and_die):  # the ranks are forks
                commands.run(recipe, run, {}, num_ranks=2)
        except VerdictError:
            if not killed.exists():
                raise
        else:
            raise VerdictError(WRONG, "the ranks were not killed")
        commands.run(recipe, run, {}, num_ranks=2)
        return self._require_trained(_load(run / "latest/export/model"), self._train_plainly(run, 3)[0])

    def adapt(self) -> str:
        """PEFT gets from the adapter the model that tokenmill has merged, and every adapter has learnt."""
        config = {"num_steps": 2, "lora": {"rank": 4, "alpha": 8}, "learning_rate": 0.01, "optimizer": {}}
        run = self._run("lora", str(self._published), config)
        adapter = run / "latest/sft/adapter"
        factors = import_module("safetensors.torch").load_file(adapter / "adapter_model.safetensors")
        idle = [name for name, value in factors.items() if "lora_B" in name and not value.any()]
        require(not idle, f"no gradient has reached {idle[:2]}")
        adapted = import_module("peft").PeftModel.from_pretrained(_load(self._published), adapter).eval()
        return self._require_trained(adapted, _load(run / "latest/export/model"))

    def round(self) -> str:
        """Two steps in bfloat16 have nearly the losses and updates of a plain loop, and the model decodes."""
        if norm_eps := _BFLOAT16_NORM_EPS.get(self._name):
            damped = Steps(self._name, self._material, self._folder / "damped", norm_eps)
            return f"{damped._round()}, with rms_norm_eps {norm_eps}"
        return self._round()

    def _round(self) -> str:
        rate = _LEARNING_RATE / 10  # small random models with linear attention amplify the rounding of a step
        run = self._run(
            "bfloat16", str(self._published), {"num_steps": 2, "dtype": "bfloat16", "learning_rate": rate}
        )
        expected, losses = self._train_plainly(run, 2, rate)
        gap = max(abs(ours - theirs) for ours, theirs in zip(_read_losses(run), losses, strict=True))
        require(gap <= MAX_BFLOAT16_NATS, f"the losses differ by {gap:.1e}")
        exported = _load(run / "latest/export/model")
        share = self._measure_share(exported, expected)
        judge = "float32"
        if share > MAX_BFLOAT16_SHARE:
            # Rounding can change a gradient as a whole, as when it changes which tokens attention selects.
            share = self._measure_share(exported, self._train_plainly(run, 2, rate, in_bfloat16=True)[0])
            judge = "bfloat16"
        detail = f"scores off by {share:.2f} of their change in a plain loop in {judge}"
        require(share <= MAX_BFLOAT16_SHARE, detail)
        engine = load_model(f"{run}:sft.checkpoint", EngineConfig(device="cpu", dtype="bfloat16")).engine
        prompt = Prompt(name="text", ids=tuple(self._material.ids[:6]))
        engine.generate([prompt], max_new_tokens=3, sampling=SamplingConfig(temperature=0))
        return f"{gap:.1e} nats, {detail}"

    def _measure_share(self, found: Any, expected: Any) -> float:
        """Return the distance of two models' log-probabilities, as a share of the expected change."""
        after = _score(expected, self._material.ids)
        return float((_score(found, self._material.ids) - after).norm() / (after - self._before).norm())


STEPS = {
    "import": Steps.import_model,
    "SFT": Steps.tune,
    "export": Steps.export,
    "generation": Steps.generate,
}
"""Each needs the ones before it."""
MORE_STEPS = {"FSDP with a kill": Steps.shard, "LoRA": Steps.adapt, "bfloat16": Steps.round}
"""By the default implementation, which is tokenmill's own where it has the family."""
