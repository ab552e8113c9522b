"""Run alignment jobs in this process on small inputs: for tests, fault injection and comparisons."""

import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import tokenizers
import torch
from safetensors.torch import save_file
from tools.lib.tasks import piece_of

from tokenmill.config import values
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.huggingface.families import write_config
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.tokenizer import Tokenizer, train

Files = tuple[Piece, ...]
WORDS = ("river", "stone", "light", "garden", "window", "paper", "summer")
ROWS = [
    {"prompt": f"say {WORDS[n % 7]} {n}", "chosen": f"{WORDS[n % 7]} yes", "rejected": "no " * (1 + n % 3)}
    for n in range(40)
]
VOWELS = {"kind": "function", "function": "tools.lib.alignment_jobs.vowels"}
CALL = '<tool_call>\n{"name": "up", "arguments": {}}\n</tool_call>'
LADDER = {"factory": "tools.lib.alignment_jobs.Ladder", "max_tool_calling_iterations": 2}
_TEACHING = {"num_steps": 3, "batch_size": 8, "learning_rate": 0.02}


def vowels(completions: Sequence[str], **_: Any) -> list[float]:
    """A reward: the share of letters that are e or o."""
    return [sum(map(text.count, "eo")) / max(1, len(text)) for text in completions]


class Ladder:
    """An environment: every answer begins on a random rung, and its reward is the one that it reaches."""

    def reset(self, **_: Any) -> str:
        """Choose the rung."""
        self.height = random.randrange(3)
        return f" from {self.height}"

    def up(self) -> int:
        """Climb."""
        self.height += random.randrange(1, 3)
        return self.height

    def get_reward(self) -> float:
        """The rung."""
        return self.height


def files(path: Path) -> Files:
    """A file, or those of a folder, as an input."""
    paths = sorted(path.iterdir()) if path.is_dir() else [path]
    return tuple(piece_of(each) for each in paths if each.is_file())


def write_rows(path: Path, rows: Sequence[Mapping[str, Any]]) -> Files:
    """Rows as JSON lines."""
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return files(path)


def task_of(folder: Path, inputs: Mapping[str, Files], attempt: str = "a") -> Task:
    """An attempt at a job of one shard."""
    job, shard = Job(name=folder.name, entry="x.y"), Shard(index=0, inputs=inputs)
    return Task(job=job, shard=shard, num_shards=1, attempt=attempt, job_url=str(folder))


def run_task(entry: str, config: Mapping[str, Any], task: Task) -> dict[str, Files]:
    """Run an entry, or ``run`` of a module of alignment; returns its outputs by port."""
    function, kind = values.load_entry(entry if "." in entry else f"tokenmill.alignment.{entry}.run")
    function(values.build(kind, config, "config"), task)
    outputs: dict[str, Files] = {}
    for output in task.outputs:
        port = output["name"].partition("/")[0]
        piece = piece_of(Path(task.job_url, output["path"]), name=output["name"])
        outputs[port] = (*outputs.get(port, ()), piece)
    return outputs


def run_job(entry: str, config: Mapping[str, Any], folder: Path, **inputs: Files) -> dict[str, Files]:
    """As ``run_task``, in a folder."""
    return run_task(entry, config, task_of(folder, inputs))


def metrics_of(outputs: Mapping[str, Files]) -> list[dict[str, Any]]:
    """Records of a training's steps."""
    return [json.loads(line) for line in Path(outputs["metrics"][0].url).read_bytes().splitlines()]


def write_model(folder: Path, sizes: TransformerConfig | None = None, *, call: str = "") -> dict[str, Files]:
    """Write a tokenizer, and a model whose random weights give non-uniform predictions.

    A ``call`` becomes one token, which the model samples about as often as the end of a turn.
    """
    texts = [" ".join(row.values()) + "\n\nUser:\nAssistant:\n" for row in ROWS]
    tokenizer = train(texts, vocab_size=320)
    if call:
        extended = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
        extended.add_tokens([call])
        tokenizer = Tokenizer(extended.to_str().encode())
    sizes = replace(sizes or preset("test", 320), vocab_size=tokenizer.vocab_size)
    generator, weights = torch.Generator().manual_seed(1), Transformer(sizes).state_dict()
    boxes = {
        f"model.{name}": Box.whole(value + 0.05 * torch.randn(value.shape, generator=generator))
        for name, value in weights.items()
    }
    if call:
        embedding = boxes["model.embed.weight"].values  # and output layer
        embedding[:, 0], embedding[[tokenizer.end_id, -1], 0] = 2.0, 3.3
    extra = {"tokenizer_sha256": tokenizer.sha256, "config": {"seq_len": 64}}
    state, url = (
        State(step=0, consumed_tokens=0, model=values.plain(sizes), extra=extra),
        str(folder / "model"),
    )
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    (folder / "tokenizer.json").write_bytes(tokenizer.data)
    return {"checkpoint": files(folder / "model"), "tokenizer": files(folder / "tokenizer.json")}


def write_sizes(folder: Path, sizes: TransformerConfig) -> None:
    """Write a Hugging Face folder of any size with only its last norm: enough for a plan."""
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(write_config(sizes, seq_len=8192, dtype="bfloat16")))
    save_file({"model.norm.weight": torch.ones(sizes.hidden_size)}, folder / "model.safetensors")


def small_inputs(folder: Path) -> dict[str, dict[str, Files]]:
    """Kind of examples -> all inputs of a job that learns from them."""
    model, rows, inputs = write_model(folder), write_rows(folder / "rows.jsonl", ROWS), {}
    for kind in ("conversations", "preferences", "labelled", "prompts"):
        config = {"kind": kind, "chat_template": "plain", "heldout_share": 0.2}
        inputs[kind] = model | run_job("prepare", config, folder / kind, rows=rows, **model)
    for kind in ("preferences", "labelled"):
        inputs[kind] |= run_job(
            "reference", {"dtype": "float64"}, folder / f"{kind}-reference", **inputs[kind]
        )
    trained = run_job("reward_model", {"num_steps": 2}, folder / "reward", **inputs["preferences"])
    inputs["prompts"]["reward_model"] = trained["reward_model"]
    inputs["teacher"] = inputs["prompts"] | {
        "teacher": run_job("sft", _TEACHING, folder / "teacher", **inputs["conversations"])["checkpoint"]
    }
    caller = write_model(folder / "caller", call=CALL)
    config = {"kind": "prompts", "chat_template": "plain", "heldout_share": 0.2}
    inputs["caller"] = caller | run_job("prepare", config, folder / "calls", rows=rows, **caller)
    return inputs


def small_recipe(name: str, folder: Path, policy: str) -> list[str]:
    """Arguments of the command that runs a recipe with SFT, a reward model and a policy's job, all small."""
    write_model(folder)
    write_rows(folder / "rows.jsonl", ROWS)
    inputs = {"model": "model", "tokenizer": "tokenizer.json"}
    inputs |= dict.fromkeys(("conversations", "preferences"), "rows.jsonl")
    settings = [f"inputs.{key}={folder / path}" for key, path in inputs.items()]
    settings += ["jobs.examples.config={chat_template: plain, heldout_share: 0.2}"]
    own = ("num_steps=2", "batch_size=8", "max_new_tokens=4", "learning_rate=0.003")
    settings += [f"jobs.{policy}.config.{each}" for each in own]
    return ["run", name, *(f"--set={each}" for each in settings)]


_SAMPLING = {"max_new_tokens": 5, "num_samples": 2, "rewards": [{"kind": "model"}, VOWELS]}
METHODS: Mapping[str, tuple[str, str, dict[str, Any]]] = {
    "sft": ("sft", "conversations", {}),
    "qlora": ("sft", "conversations", {"lora": {"rank": 2}, "nf4": True}),
    "dpo": ("dpo", "preferences", {}),
    "kto": ("dpo", "labelled", {"loss": "kto"}),
    "reward model": ("reward_model", "preferences", {}),
    **{
        method: ("on_policy", "prompts", {"method": method, **_SAMPLING})
        for method in ("rloo", "reinforce", "raft", "vanilla_pg", "ppo", "grpo")
    },
    "ppo, lora": (
        "on_policy",
        "prompts",
        {"method": "ppo", "lora": {"rank": 2}, "num_passes": 2, **_SAMPLING},
    ),
    "distill": ("on_policy", "teacher", {"method": "distill", **_SAMPLING, "rewards": []}),
    "environment": (
        "on_policy",
        "caller",
        {"method": "grpo", "rewards": [], "environment": LADDER, "num_samples": 2, "max_new_tokens": 200}
        | {"dynamic_sampling": True, "mask_truncated_completions": True, "clip_high": 0.28, "num_passes": 2},
    ),
}
"""Name -> module, key of its inputs in ``small_inputs``, config."""
