"""The options that have one name in every recipe, with the names that TRL, Megatron-LM and sbatch give them.

Names are written with dashes here. Users may type underscores instead.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

__all__: list[str] = []


@dataclass(frozen=True)
class StandardOption:
    """A flag whose key follows from the roles of a recipe's jobs."""

    metavar: str
    """The value's name in the help; empty for a switch."""
    help: str
    keys: str = ""
    """Candidates, of which the first that the recipe has is taken. ``ROLE:KEY`` is a key in the config of the
    jobs with that role, where ``training`` is any training, ``reader`` a job that reads the recipe's data,
    and ``*`` any job. Without a colon it is a full key."""
    aliases: str = ""
    on: Any = True
    """The value that a switch sets."""
    off: Any = False
    """The value that a switch sets if ``false`` follows it."""
    is_for_all: bool = False
    """Whether it changes every job that has the key. Otherwise the user must choose one of several."""
    implies: str = ""
    """A switch that comes with this one."""


STANDARD_OPTIONS: Mapping[str, StandardOption] = {
    "lr": StandardOption(
        "RATE",
        "Peak learning rate.",
        "training:learning_rate,schedule.peak_learning_rate",
        "learning-rate max-lr peak-lr",
    ),
    "epochs": StandardOption(
        "N", "Passes over the data.", "training:num_epochs", "num-epochs num-train-epochs"
    ),
    "steps": StandardOption(
        "N", "Optimizer steps.", "training:num_steps", "num-steps max-steps train-iters train-steps max-iters"
    ),
    "batch-size": StandardOption(
        "N", "Sequences per step, over all GPUs.", "training:batch_size", "global-batch-size train-batch-size"
    ),
    "microbatch-size": StandardOption(
        "N", "Sequences per forward pass on one GPU.", "training:microbatch_size", "micro-batch-size"
    ),
    "microbatch-tokens": StandardOption(
        "N", "Tokens per forward pass on one GPU.", "training:microbatch_tokens", is_for_all=True
    ),
    "max-length": StandardOption(
        "N",
        "Longest row in tokens; longer ones are dropped.",
        "examples:max_tokens size:seq_len training:seq_len",
        "max-seq-length max-seq-len cutoff-len",
        is_for_all=True,
    ),
    "seq-len": StandardOption(
        "N",
        "Tokens per sequence.",
        "size:seq_len training:seq_len examples:max_tokens",
        "seq-length sequence-length context-length block-size",
    ),
    "warmup-ratio": StandardOption("SHARE", "Share of the steps that warm up.", "training:warmup_share"),
    "warmup-steps": StandardOption(
        "N", "Steps of linear warm-up.", "training:schedule.warmup_steps", "lr-warmup-iters"
    ),
    "schedule": StandardOption(
        "NAME",
        "Shape of the learning rate schedule, such as cosine.",
        "training:schedule.shape,schedule",
        "lr-scheduler-type lr-scheduler lr-schedule lr-decay-style",
    ),
    "optimizer": StandardOption(
        "NAME", "Optimizer, such as adamw or muon.", "training:optimizer.kind", "optim"
    ),
    "weight-decay": StandardOption("RATE", "Weight decay.", "training:optimizer.weight_decay"),
    "max-grad-norm": StandardOption(
        "NORM", "Gradient clipping.", "training:optimizer.max_gradient_norm", "clip-grad grad-clip"
    ),
    "seed": StandardOption("N", "Seed of the training.", "training:seed"),
    "save-steps": StandardOption(
        "N",
        "Steps between checkpoints.",
        "training:checkpoint_every_steps",
        "save-interval save-every checkpoint-every",
        is_for_all=True,
    ),
    "save-total-limit": StandardOption("N", "Newest checkpoints to keep.", "training:keep_checkpoints"),
    "eval-steps": StandardOption(
        "N",
        "Steps between measurements of the validation loss.",
        "training:heldout_every_steps",
        "eval-interval eval-every",
        is_for_all=True,
    ),
    "validation-share": StandardOption(
        "SHARE",
        "Share of the data that is held out for validation.",
        "examples:heldout_share tokens:heldout_share",
        "validation-split val-split val-size test-size",
    ),
    "logging-steps": StandardOption(
        "N", "Steps between log lines.", "training:log_every_steps", "log-interval"
    ),
    "lora": StandardOption(
        "",
        "Train LoRA adapters instead of all weights.",
        "training:lora",
        "use-peft use-lora",
        on={},
        off=None,
        is_for_all=True,
    ),
    "lora-rank": StandardOption(
        "N", "Rank of the adapters; implies --lora.", "training:lora.rank", "lora-r", is_for_all=True
    ),
    "lora-alpha": StandardOption(
        "N", "Adapters are scaled by alpha / rank.", "training:lora.alpha", is_for_all=True
    ),
    "lora-target-modules": StandardOption(
        "LAYERS",
        "Layers that get adapters, such as q_proj,v_proj.",
        "training:lora.layers",
        "target-modules lora-layers",
        is_for_all=True,
    ),
    "qlora": StandardOption(
        "",
        "Train LoRA adapters on 4-bit weights.",
        "training:nf4",
        "load-in-4bit",
        is_for_all=True,
        implies="lora",
    ),
    "dtype": StandardOption("NAME", "Type of the weights.", "training:dtype", "torch-dtype", is_for_all=True),
    "bf16": StandardOption(
        "",
        "Train in bfloat16, the default on GPUs.",
        "training:dtype",
        on="bfloat16",
        off="float32",
        is_for_all=True,
    ),
    "gradient-checkpointing": StandardOption(
        "",
        "Always recompute activations, to save memory.",
        "training:parallel.recompute",
        "activation-checkpointing",
        on="full",
        off="none",
        is_for_all=True,
    ),
    "fsdp": StandardOption(
        "",
        "Always shard the parameters (FSDP, ZeRO-3).",
        "training:parallel.sharding",
        "zero3",
        on="parameters",
        off="none",
        is_for_all=True,
    ),
    "tp": StandardOption(
        "N",
        "Tensor parallel size.",
        "training:parallel.tp *:engine.tp",
        "tensor-parallel tensor-parallel-size tensor-model-parallel-size",
    ),
    "pp": StandardOption(
        "N",
        "Pipeline parallel size.",
        "training:parallel.pp",
        "pipeline-parallel pipeline-parallel-size pipeline-model-parallel-size",
    ),
    "cp": StandardOption(
        "N", "Context parallel size.", "training:parallel.cp", "context-parallel context-parallel-size"
    ),
    "ep": StandardOption(
        "N",
        "Expert parallel size.",
        "training:parallel.ep",
        "expert-parallel-size expert-model-parallel-size",
    ),
    "beta": StandardOption("BETA", "Strength of the tie to the starting model.", "training:beta"),
    "loss-type": StandardOption("NAME", "Variant of the loss.", "training:loss,loss_type"),
    "num-generations": StandardOption(
        "N", "Answers that are sampled for each prompt.", "training:num_samples", "group-size"
    ),
    "max-new-tokens": StandardOption(
        "N",
        "Longest answer in tokens.",
        "training:max_new_tokens *:max_new_tokens",
        "max-completion-length",
    ),
    "temperature": StandardOption(
        "T", "Sampling temperature.", "training:temperature *:sampling.temperature"
    ),
    "reward": StandardOption(
        "MODULE.FUNCTION",
        "Your reward functions, in place of the recipe's.",
        "training:rewards",
        "reward-funcs reward-function reward-fn",
    ),
    "chat-template": StandardOption(
        "NAME", "For a model without one: plain, chatml, or Jinja.", "examples:chat_template", is_for_all=True
    ),
    "prompt-column": StandardOption("NAME", "Column that has the prompts.", "examples:columns.prompt"),
    "completion-column": StandardOption(
        "NAME", "Column that has the answers.", "examples:columns.completion", "response-column"
    ),
    "text-column": StandardOption(
        "NAME",
        "Column or key that has the text.",
        "reader:reader.text_key",
        "text-key text-field dataset-text-field",
        is_for_all=True,
    ),
    "sheet": StandardOption(
        "NAME", "Sheet of an Excel workbook.", "examples:reader.sheet reader:reader.sheet", is_for_all=True
    ),
    "encoding": StandardOption(
        "NAME",
        "Encoding of files that are not Unicode, such as cp1252.",
        "examples:reader.encoding reader:reader.encoding",
        is_for_all=True,
    ),
    "vocab-size": StandardOption("N", "Size of the vocabulary.", "tokenizer:vocab_size training:vocab_size"),
    "language": StandardOption(
        "CODE", "Languages to keep, such as de or de,fr.", "language", "lang languages"
    ),
    "minutes": StandardOption("N", "Time budget, which sizes the model.", "budget.minutes size:minutes"),
    "hours": StandardOption("N", "Time budget in hours.", "budget.hours"),
    "suite": StandardOption(
        "NAME", "Benchmarks to score the model on, such as high-signal.", "benchmarks.suite", "benchmarks"
    ),
    "tasks": StandardOption("NAMES", "Single benchmarks, such as hellaswag,piqa.", "benchmarks.tasks"),
    "report-to": StandardOption(
        "NAMES", "Trackers: wandb, tensorboard, mlflow or trackio.", "tracking.trackers", "tracker trackers"
    ),
    "wandb": StandardOption("", "Log to W&B.", "tracking.trackers", "use-wandb", on=["wandb"], off=[]),
    "tensorboard": StandardOption("", "Log to TensorBoard.", "tracking.trackers", on=["tensorboard"], off=[]),
    "project": StandardOption("NAME", "Project at the tracker.", "tracking.project", "wandb-project"),
    "run-name": StandardOption("NAME", "Name of the run at the tracker.", "tracking.name"),
}

INPUT_OPTIONS: Mapping[str, StandardOption] = {
    "model": StandardOption(
        "MODEL", "The model to start from.", aliases="model-name-or-path model-name model-path base-model"
    ),
    "data": StandardOption(
        "DATA", "The recipe's main input.", aliases="dataset dataset-name data-path data-dir train-file input"
    ),
}

RESOURCE_OPTIONS: Mapping[str, StandardOption] = {
    "gpus": StandardOption("N", "GPUs in all; a training runs one process per GPU.", aliases="G num-gpus"),
    "nodes": StandardOption("N", "Number of nodes.", aliases="N num-nodes nnodes"),
    "gpus-per-node": StandardOption("N", "GPUs on each node.", aliases="gres"),
    "ntasks": StandardOption("N", "Workers of a data job, or ranks of a training.", aliases="n num-tasks"),
    "ntasks-per-node": StandardOption("N", "Tasks on each node."),
    "cpus-per-task": StandardOption("N", "Cores of each task.", aliases="c cpus"),
    "gpus-per-task": StandardOption("N", "GPUs of each task."),
    "mem": StandardOption("SIZE", "Memory on each node, such as 64G.", aliases="memory"),
    "mem-per-gpu": StandardOption("SIZE", "Memory for each GPU."),
    "mem-per-cpu": StandardOption("SIZE", "Memory for each core."),
    "time": StandardOption(
        "HH:MM:SS",
        "Time limit of each submission to SLURM.",
        aliases="t time-limit walltime",
    ),
    "job": StandardOption("NAME", "Apply the flags to these jobs instead of the main ones."),
}

ALL_OPTIONS = {**INPUT_OPTIONS, **STANDARD_OPTIONS, **RESOURCE_OPTIONS}
_NAMES = {alias: name for name, option in ALL_OPTIONS.items() for alias in (name, *option.aliases.split())}

_ADVICE = {
    "per-device-train-batch-size gradient-accumulation-steps grad-accum": "--batch-size N is the batch of a "
    "whole step (per device x GPUs x accumulation steps); gradients are accumulated as needed",
    "microbatch-size": "a fine-tuning takes --microbatch-tokens N",
    "epochs": "a pretraining takes --steps N, own-model takes --minutes N, and continue-pretraining takes "
    "--budget-tokens 500M",
    "minutes hours": "own-model and chat-model take --minutes N, and other trainings take --steps N; --time "
    "HH:MM:SS is SLURM's time limit",
    "warmup-steps": "a fine-tuning takes --warmup-ratio 0.1",
    "warmup-ratio": "a pretraining takes --warmup-steps N",
    "lora lora-rank lora-alpha qlora": "LoRA is for fine-tuning: tokenmill run sft --model MODEL "
    "--data ROWS --lora",
    "model": "to train an existing model on text: tokenmill run continue-pretraining --model MODEL "
    "--data TEXTS; to take only its tokenizer: --tokenizer MODEL",
    "suite": "after the run: tokenmill evaluate RUN --suite NAME",
    "deepspeed zero-stage": "ZeRO is built in, and chosen by the memory that is needed; --fsdp is stage 3",
    "dp data-parallel-size": "the data parallel size follows from --gpus N, divided by --tp, --pp and --cp",
    "nproc-per-node num-processes": "--gpus-per-node N starts one process per GPU; on CPUs, --ntasks N",
    "fp16": "GPUs train in bfloat16 (--bf16), and those without it in float32",
    "load-in-8bit quantize quantization": "--qlora trains on 4-bit weights; to quantize the result: "
    "tokenmill export RUN model.gguf --quantization q8_0",
    "packing": "leave it out: a fine-tuning packs its rows without padding wherever the model allows it",
    "completion-only-loss assistant-only-loss": "leave it out: only the assistant's tokens count in the loss",
    "resume resume-from-checkpoint": "leave it out: the same command continues a run, as does "
    "tokenmill resume RUN",
    "push-to-hub hub-model-id": "after the run: tokenmill export RUN hf://OWNER/NAME",
    "eval-dataset eval-data validation-file val-data": "--validation-share 0.1 holds out a part of "
    "the data; to score other rows afterwards: tokenmill evaluate RUN --tasks ROWS.jsonl",
    "dataset-config subset split dataset-train-split": "add it to the input: --data "
    "'OWNER/NAME#config=SUBSET#split=SPLIT'",
    "config": "a recipe is the config file: tokenmill recipes NAME --copy mine.yaml, then tokenmill "
    "run mine.yaml",
    "name job-name J": "--run-dir runs/NAME names the run; the names of its SLURM jobs are fixed",
    "text-column": "a fine-tuning takes --prompt-column NAME and --completion-column NAME; to train on plain "
    "text: tokenmill run continue-pretraining --model MODEL --data TEXTS --text-column NAME",
    "token hf-token hub-token": "other users can read a command line, so set the variable HF_TOKEN instead",
    "dry-run": "leave it out: a plan runs nothing",
    "mail-user mail-type": "--notify mailto:ADDRESS",
    "array": "--ntasks N sets the number of workers, which share the input among themselves",
    "exclude x": "for a run that has begun: tokenmill nodes RUN --exclude NODES",
    "exclusive nodelist begin dependency": "write further flags of sbatch into your site file, as in "
    "flags: {exclusive: true}",
    "requeue": "leave it out: a run is resubmitted after time limits, preemptions and lost nodes",
    "slurm cluster": "--partition NAME or --site NAME submits to SLURM",
}
"""Names that a recipe may lack -> the way to do the same thing."""


def find_standard_name(word: str) -> str:
    """Return the name of the option that a word stands for; empty if there is none.

    >>> find_standard_name("num_train_epochs"), find_standard_name("N"), find_standard_name("colour")
    ('epochs', 'nodes', '')
    """
    return _NAMES.get(word.replace("_", "-"), "")


def find_advice(word: str) -> str:
    """Return what to type in place of an option that a recipe does not have; empty if nothing is known."""
    name = find_standard_name(word) or word.replace("_", "-")
    return next((advice for names, advice in _ADVICE.items() if name in names.split()), "")
