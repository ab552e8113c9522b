"""The standard options, which have the same flag name in every recipe, such as ``--lr``.

Each option lists the keys that it may set, and its aliases from TRL, Megatron-LM and sbatch. The translation
of flags, the help and the reference manual are all built from these tables. The module also has the advice
for flags that a recipe does not support. Names are written with dashes here, but users may type underscores
instead.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class StandardOption:
    """A flag that works in any recipe, because its key is found through the roles of the recipe's jobs."""

    metavar: str
    """The value's name in the help; empty for a switch."""
    help: str
    keys: str = ""
    """The candidate keys, separated by spaces. The first one that the recipe has is used.

    ``ROLE:KEY`` is a key in the config of the jobs with that role. The role ``training`` means any training
    job, ``reader`` a job that reads the recipe's data, ``last`` a job whose outputs no job reads, and ``*``
    any job. A candidate without a colon is a full key. ``KEY?`` counts only if the recipe writes that key.
    Commas separate alternative keys for one role.
    """
    aliases: str = ""
    """Other names of the flag, separated by spaces."""
    on: Any = True
    """The value that a switch sets."""
    off: Any = False
    """The value that a switch sets if ``false`` follows it."""
    is_for_all: bool = False
    """Whether the flag changes every job that has the key. Otherwise the user must choose one job."""
    implies: str = ""
    """The name of another switch that this switch turns on too."""


STANDARD_OPTIONS: Mapping[str, StandardOption] = {
    "lr": StandardOption(
        "RATE",
        "Peak learning rate.",
        "training:learning_rate,schedule.peak_learning_rate",
        "learning-rate max-lr peak-lr",
    ),
    "epochs": StandardOption(
        "N", "Passes over the data.", "training:num_epochs,num_passes", "num-epochs num-train-epochs"
    ),
    "steps": StandardOption(
        "N", "Optimizer steps.", "training:num_steps", "num-steps max-steps train-iters train-steps max-iters"
    ),
    "batch-size": StandardOption(
        "N",
        "Sequences per step, over all GPUs.",
        "training:batch_size batch_generation:max_rows",
        "global-batch-size train-batch-size",
    ),
    "per-device-train-batch-size": StandardOption(
        "N",
        "Sequences per GPU; the batch size is this x accumulation steps x data parallel ranks.",
        aliases="per-device-batch-size",
    ),
    "gradient-accumulation-steps": StandardOption(
        "N",
        "Accumulation steps, which multiply the batch size; --batch-size is then per device.",
        aliases="grad-accum grad-accum-steps gradient-accumulation",
    ),
    "train-tokens": StandardOption(
        "N",
        "Number of tokens to pretrain on, such as 10M; also --tokens or --max-tokens.",
        "training:budget_tokens",
        "num-tokens total-tokens token-budget",
    ),
    "layers": StandardOption(
        "N", "Number of layers of a new model.", "pretraining:model.num_layers", "num-layers n-layer n-layers"
    ),
    "hidden-size": StandardOption(
        "N", "Hidden size of a new model.", "pretraining:model.hidden_size", "d-model n-embd"
    ),
    "heads": StandardOption(
        "N", "Attention heads.", "pretraining:model.num_heads", "num-heads num-attention-heads n-head n-heads"
    ),
    "kv-heads": StandardOption(
        "N", "Number of key/value heads.", "pretraining:model.num_kv_heads", "num-kv-heads num-query-groups"
    ),
    "head-dim": StandardOption("N", "Dimension of each attention head.", "pretraining:model.head_dim"),
    "intermediate-size": StandardOption(
        "N", "Width of the MLP.", "pretraining:model.intermediate_size", "ffn-hidden-size"
    ),
    "recompute-activations": StandardOption(
        "", "Selective recomputation.", "training:parallel.recompute", on="selective", off="none"
    ),
    "use-distributed-optimizer": StandardOption(
        "",
        "Shard the optimizer's state (ZeRO-1), and more if the model does not fit otherwise.",
        "training:parallel.sharding",
        on="auto",
        off="none",
    ),
    "epsilon": StandardOption("RANGE", "Clipping range of the policy ratio.", "training:clip", "cliprange"),
    "epsilon-high": StandardOption(
        "RANGE", "Upper clipping range of the policy ratio.", "training:clip_high"
    ),
    "max-model-len": StandardOption("N", "Context length in generation.", "batch_generation:engine.seq_len"),
    "ngram-size": StandardOption("N", "Words per n-gram in MinHash.", "minhash:ngram_words", "n-grams ngram"),
    "num-bands": StandardOption("N", "Number of MinHash bands.", "minhash:num_bands"),
    "hashes-per-bucket": StandardOption("N", "Hashes per MinHash band.", "minhash:rows_per_band"),
    "language-threshold": StandardOption(
        "SCORE", "Minimum score of language identification.", "reader:blocks.language.threshold"
    ),
    "min-lr": StandardOption("RATE", "Final learning rate of pretraining."),
    "adam-beta1": StandardOption("BETA", "Decay of Adam's first moment.", "training:optimizer.beta1"),
    "adam-beta2": StandardOption("BETA", "Decay of Adam's second moment.", "training:optimizer.beta2"),
    "keep-best": StandardOption(
        "METRIC",
        "Keep the best checkpoint by this metric, such as macro_f1; true selects by held-out loss.",
        "training:keep_best",
    ),
    "load-best-model-at-end": StandardOption(
        "", "Keep the weights with the best validation result.", "training:keep_best"
    ),
    "microbatch-size": StandardOption(
        "N", "Sequences per forward pass on one GPU.", "training:microbatch_size", "micro-batch-size"
    ),
    "microbatch-tokens": StandardOption(
        "N", "Tokens per forward pass on one GPU.", "training:microbatch_tokens", is_for_all=True
    ),
    "max-length": StandardOption(
        "N",
        "Drop rows with more tokens.",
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
    "warmup-ratio": StandardOption(
        "SHARE", "Share of the steps used for warm-up.", "training:warmup_share", "lr-warmup-fraction"
    ),
    "warmup-steps": StandardOption(
        "N",
        "Steps of linear warm-up.",
        "training:schedule.warmup_steps training:num_warmup_steps",
        "lr-warmup-iters warmup-iters",
    ),
    "schedule": StandardOption(
        "NAME",
        "Shape of the learning rate schedule, such as cosine.",
        "training:schedule.shape,schedule",
        "scheduler lr-scheduler-type lr-scheduler lr-schedule lr-decay-style",
    ),
    "optimizer": StandardOption(
        "NAME", "Optimizer, such as adamw or muon.", "training:optimizer.kind", "optim"
    ),
    "weight-decay": StandardOption("RATE", "Weight decay.", "training:optimizer.weight_decay"),
    "max-grad-norm": StandardOption(
        "NORM", "Gradient clipping.", "training:optimizer.max_gradient_norm", "clip-grad grad-clip"
    ),
    "mtp-depth": StandardOption(
        "N",
        "Layers of multi-token prediction to train, in pretraining or SFT.",
        "pretraining:mtp_depth sft:mtp_depth",
        "mtp-num-layers",
    ),
    "mtp-weight": StandardOption(
        "WEIGHT",
        "Weight of the loss of multi-token prediction.",
        "pretraining:mtp_weight sft:mtp_weight",
        "mtp-loss-scaling-factor",
    ),
    "seed": StandardOption("N", "Random seed for training.", "training:seed"),
    "save-steps": StandardOption(
        "N",
        "Steps between checkpoints; time-based checkpoints may add more.",
        "training:checkpoint_every_steps",
        "save-interval save-every checkpoint-every",
        is_for_all=True,
    ),
    "save-total-limit": StandardOption(
        "N", "Number of recent checkpoints to keep.", "pretraining:keep_checkpoints training:keep_checkpoints"
    ),
    "keep-steps": StandardOption(
        "N",
        "Keep the checkpoint of every Nth step permanently.",
        "training:keep_checkpoints_every_steps",
        "keep-every",
    ),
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
    "heldout-examples": StandardOption(
        "N",
        "Maximum number of held-out rows in each validation; 0 turns it off.",
        "training:heldout_examples",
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
    "lora-dropout": StandardOption("SHARE", "Dropout of the adapters' inputs.", "training:lora.dropout"),
    "lora-target-modules": StandardOption(
        "MODULES",
        "Modules that get adapters, as in PEFT: q_proj,v_proj, a regular expression or all-linear.",
        "training:lora.target_modules",
        "target-modules",
        is_for_all=True,
    ),
    "lora-layers": StandardOption(
        "LAYERS",
        "Layers that get adapters, by the names that all model families share: query,value.",
        "training:lora.layers",
        is_for_all=True,
    ),
    "lora-experts": StandardOption(
        "",
        "Also adapt the routed experts of a mixture of experts; implies --lora.",
        "training:lora.experts",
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
    "dtype": StandardOption(
        "NAME", "Data type of the weights.", "training:dtype", "torch-dtype", is_for_all=True
    ),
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
    "pp-schedule": StandardOption(
        "NAME",
        "Pipeline schedule: 1f1b, afab, interleaved or breadth-first.",
        "training:parallel.pipeline",
        "pipeline-schedule pipeline-parallel-schedule pp-engine",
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
    "beta": StandardOption(
        "BETA", "Strength of the penalty for deviating from the starting model.", "training:beta", "kl-coef"
    ),
    "loss-type": StandardOption("NAME", "Variant of the loss.", "training:loss,loss_type"),
    "num-generations": StandardOption(
        "N",
        "Number of answers sampled per prompt.",
        "training:num_samples batch_generation:num_samples",
        "group-size",
    ),
    "max-new-tokens": StandardOption(
        "N",
        "Maximum answer length in tokens.",
        "training:max_new_tokens *:max_new_tokens",
        "max-completion-length",
    ),
    "temperature": StandardOption(
        "T", "Sampling temperature.", "training:temperature *:sampling.temperature"
    ),
    "reward": StandardOption(
        "MODULE.FUNCTION",
        "Your reward functions, in place of the recipe's; also FILE.py:FUNCTION.",
        "training:rewards",
        "reward-funcs reward-function reward-fn",
    ),
    "reward-weights": StandardOption(
        "WEIGHTS", "One weight for each function of --reward, such as 1.0,0.2.", "training:rewards"
    ),
    "filter": StandardOption(
        "FILE.py:NAME", "Your functions that keep or drop each document, before deduplication."
    ),
    "output-format": StandardOption(
        "NAME",
        "Format of the resulting documents: jsonl, jsonl.gz, parquet or arrow.",
        "last:writer.format",
        is_for_all=True,
    ),
    "chat-template": StandardOption(
        "NAME",
        "Chat template instead of the model's: plain, chatml, or Jinja.",
        "examples:chat_template",
        is_for_all=True,
    ),
    "system": StandardOption(
        "TEXT",
        "System prompt for the rows that have none.",
        "examples:system_prompt",
        "system-prompt system-message",
        is_for_all=True,
    ),
    "no-trained-prompt": StandardOption(
        "",
        "Do not add the system prompt and template options that the model was trained with.",
        "examples:inherit_prompt batch_generation:trained_prompt generation:trained_prompt "
        "benchmarks.trained_prompt evaluation:writing.trained_prompt",
        on=False,
        off=True,
        is_for_all=True,
    ),
    "prompt-column": StandardOption(
        "NAME", "Column that has the prompts.", "examples:columns.prompt batch_generation:reader.text_key"
    ),
    "completion-column": StandardOption(
        "NAME", "Column that has the answers.", "examples:columns.completion", "response-column"
    ),
    "text-column": StandardOption(
        "NAME",
        "Column or key that has the text; several columns are joined.",
        "reader:reader.text_key",
        "text-key text-field dataset-text-field",
        is_for_all=True,
    ),
    "json-schema": StandardOption(
        "SCHEMA", "JSON schema of the answers, or its file.", "batch_generation:json_schema", "guided-json"
    ),
    "sheet": StandardOption(
        "NAME", "Sheet of an Excel workbook.", "examples:reader.sheet reader:reader.sheet", is_for_all=True
    ),
    "encoding": StandardOption(
        "NAME",
        "Encoding of files that are not UTF-8, such as cp1252.",
        "examples:reader.encoding reader:reader.encoding",
        is_for_all=True,
    ),
    "vocab-size": StandardOption(
        "N",
        "Size of the vocabulary.",
        "tokenizer:vocab_size training:model_changes.vocab_size?,model.vocab_size?,vocab_size",
    ),
    "language": StandardOption(
        "CODE", "Languages to keep, such as de or de,fr.", "language", "lang languages"
    ),
    "minutes": StandardOption(
        "N", "Time budget in minutes, which sizes the model.", "budget.minutes size:minutes"
    ),
    "hours": StandardOption("N", "Time budget in hours.", "budget.hours"),
    "suite": StandardOption(
        "NAME", "Benchmarks to score the model on, such as high-signal.", "benchmarks.suite", "benchmarks"
    ),
    "tasks": StandardOption("NAMES", "Files of test rows, or benchmarks such as piqa.", "benchmarks.tasks"),
    "judge": StandardOption(
        "NAME",
        "Judge the answers to your rows with a checker, such as number, or with FILE.py:FUNCTION.",
        "sample_selection:judge benchmarks.judge",
    ),
    "report-to": StandardOption(
        "NAMES", "Trackers: wandb, tensorboard, mlflow or trackio.", "tracking.trackers", "tracker trackers"
    ),
    "wandb": StandardOption("", "Log to W&B.", "tracking.trackers", "use-wandb", on=["wandb"], off=[]),
    "tensorboard": StandardOption("", "Log to TensorBoard.", "tracking.trackers", on=["tensorboard"], off=[]),
    "project": StandardOption("NAME", "Project name in the tracker.", "tracking.project", "wandb-project"),
    "wandb-entity": StandardOption("NAME", "W&B entity (team).", "tracking.entity"),
    "run-name": StandardOption("NAME", "Name of the run in the tracker.", "tracking.name"),
}

INPUT_OPTIONS: Mapping[str, StandardOption] = {
    "model": StandardOption(
        "MODEL", "The model to start from.", aliases="model-name-or-path model-name model-path base-model"
    ),
    "data": StandardOption(
        "DATA",
        "The recipe's main input.",
        aliases="dataset dataset-name data-path data-dir train-file train-data input",
    ),
    "eval-data": StandardOption(
        "DATA",
        "Validation rows, or token shards.",
        aliases="eval-dataset validation-file validation-data val-data valid-data-path",
    ),
}

RESOURCE_OPTIONS: Mapping[str, StandardOption] = {
    "gpus": StandardOption("N", "Total GPUs; training runs one process per GPU.", aliases="G num-gpus"),
    "nodes": StandardOption(
        "N",
        "Number of nodes; for pretraining and SFT also a range, such as 4-8.",
        aliases="N num-nodes nnodes",
    ),
    "gpus-per-node": StandardOption("N", "GPUs on each node.", aliases="gres"),
    "ntasks": StandardOption(
        "N", "Workers of a data job, or ranks of a training job.", aliases="n num-tasks"
    ),
    "ntasks-per-node": StandardOption("N", "Tasks on each node."),
    "cpus-per-task": StandardOption("N", "Cores of each task.", aliases="c cpus"),
    "gpus-per-task": StandardOption("N", "GPUs of each task."),
    "mem": StandardOption(
        "SIZE",
        "Memory per node, such as 64G; in a data job, per worker unless you pass --nodes.",
        aliases="memory",
    ),
    "mem-per-gpu": StandardOption("SIZE", "Memory for each GPU."),
    "mem-per-cpu": StandardOption("SIZE", "Memory for each core."),
    "time": StandardOption(
        "HH:MM:SS",
        "Time limit of each submission to SLURM.",
        aliases="t time-limit walltime",
    ),
    "fill-allocation": StandardOption(
        "", "With --executor allocation, take --nodes, --gpus-per-node and --mem from the allocation."
    ),
    "signal": StandardOption("SIG@SECONDS", "Warning signal before the time limit, such as USR1@120."),
    "job": StandardOption("NAME", "Apply the flags to these jobs instead of the main ones."),
}

ALL_OPTIONS = {**INPUT_OPTIONS, **STANDARD_OPTIONS, **RESOURCE_OPTIONS}
_NAMES = {alias: name for name, option in ALL_OPTIONS.items() for alias in (name, *option.aliases.split())}

_ADVICE = {
    "layers hidden-size heads": "sizes can be set only for a new model, as in the recipe own-model; for "
    "adapters, use --lora-target-modules",
    "train-tokens": "fine-tuning takes --epochs N or --steps N",
    "microbatch-size": "fine-tuning takes --microbatch-tokens N",
    "epochs": "pretraining takes --steps N or --tokens 500M, and own-model also --minutes N",
    "minutes hours": "own-model and chat-model take --minutes N, and other training recipes take --steps N; "
    "--time HH:MM:SS is SLURM's time limit",
    "lora lora-rank lora-alpha lora-dropout lora-experts qlora": "LoRA is for fine-tuning: "
    "tokenmill run sft --model MODEL --data ROWS --lora",
    "mtp-depth mtp-weight": "only pretraining and SFT train multi-token prediction; other jobs keep a "
    "model's MTP layers unchanged",
    "model": "to train an existing model on text: tokenmill run continue-pretraining --model MODEL "
    "--data TEXTS; to take only its tokenizer: --tokenizer MODEL",
    "suite": "after the run: tokenmill evaluate RUN --suite NAME",
    "deepspeed zero-stage": "ZeRO is built in, and its stage is chosen by memory need; --fsdp is stage 3",
    "dp data-parallel-size": "the data parallel size follows from --gpus N, divided by --tp, --pp and --cp",
    "nproc-per-node num-processes": "--gpus-per-node N starts one process per GPU; on CPUs, --ntasks N",
    "fp16": "training uses bfloat16 (--bf16), or float32 on GPUs that do not support bfloat16",
    "load-in-8bit quantize quantization": "--qlora trains on 4-bit weights; to quantize the result: "
    "tokenmill export RUN model.gguf --quantization q8_0",
    "packing": "remove the flag: fine-tuning packs its rows without padding wherever the model allows it",
    "completion-only-loss assistant-only-loss": "remove the flag: the loss already covers only the "
    "assistant's tokens",
    "resume resume-from-checkpoint": "remove the flag: the same command continues a run, as does "
    "tokenmill resume RUN",
    "from-step": "this flag belongs to the command resume: tokenmill resume RUN --from-step <value>",
    "stop-at-step": "only training jobs have steps; `tokenmill cancel RUN` stops any job",
    "push-to-hub hub-model-id": "after the run: tokenmill export RUN hf://OWNER/NAME",
    "eval-data": "--validation-share 0.1 holds out a part of "
    "the data; to score other rows afterwards: tokenmill evaluate RUN --tasks ROWS.jsonl",
    "dataset-config subset split dataset-train-split": "add it to the input: --data "
    "'OWNER/NAME#config=SUBSET#split=SPLIT'",
    "config": "a recipe is the config file: tokenmill recipes NAME --copy mine.yaml, then tokenmill "
    "run mine.yaml",
    "name job-name J": "--run-dir runs/NAME names the run; the names of its SLURM jobs are fixed",
    "text-column": "fine-tuning takes --prompt-column NAME and --completion-column NAME; to train on plain "
    "text: tokenmill run continue-pretraining --model MODEL --data TEXTS --text-column NAME",
    "token hf-token hub-token": "other users can read a command line, so set the variable HF_TOKEN instead",
    "dry-run": "remove the flag: a plan runs nothing",
    "array": "--ntasks N sets the number of workers, which share the input among themselves",
    "nice comment licenses tmp hint switches wckey prefer time-min threads-per-core": "put other sbatch "
    'flags in your site file, as in flags: {<name>: "<value>"}',
    "reward-weights": "name the functions too: tokenmill run grpo --reward my.first,my.second "
    "--reward-weights 1,0.2",
    "output-format": "this recipe does not output documents; after the run, tokenmill export RUN FOLDER "
    "writes a model",
    "keep-columns": "this flag needs --output, as in --output rows.parquet --keep-columns",
    "error e": "remove the flag: tokenmill logs RUN shows the output and the errors",
    "dedup": "first: tokenmill run dedup --data DOCUMENTS; then pass --data runs/dedup",
    "trust-remote-code": "remove the flag: the supported model families need no remote code",
    "undesirable-weight": "undesirable examples have the weight 1, so pass the ratio as --desirable-weight",
    "max-samples max-train-samples": "training reads --steps N times --batch-size N samples; --data "
    "'FOLDER#first=N' takes the first N files",
    "shuffle": "remove the flag: the recipe tokens shuffles its shards, and training shuffles its samples",
    "use-vllm": "remove the flag: tokenmill samples with its own engine",
    "overwrite overwrite-output-dir": "remove the flag: changed jobs run again automatically; another "
    "--run-dir starts a new run",
    "max-prompt-length": "--max-length N drops longer rows",
    "slurm cluster": "--partition NAME or --site NAME submits to SLURM",
}
"""The advice on what to do instead of a flag that a recipe lacks, by space-separated flag names."""
_HINTS = {
    "extra-steps more-steps add-steps": "pass the new total: tokenmill resume RUN --steps TOTAL",
    "add-data extra-data more-data": "list the old and the new files: --data OLD NEW; --dry-run shows which "
    "jobs run again",
    "freeze freeze-layers freeze-embeddings trainable-layers": "a training job's optimizer.rules freeze "
    "parameters; see 'how to freeze layers' in docs/reference/pretraining.md",
    "keep-last keep-last-n": "training keeps its newest N checkpoints with --save-total-limit N",
    "lora-targets": "fine-tuning takes --lora-target-modules, as in q_proj,v_proj",
    "metric-for-best-model": "--keep-best METRIC selects the best step, as in --keep-best macro_f1; "
    "--keep-best true selects by the held-out loss",
    "keep-best best-of": "the recipe batch keeps the best answer of each prompt with --samples N "
    "--judge NAME --keep best",
    "greater-is-better": "remove the flag: --keep-best METRIC knows whether higher or lower is better",
    "seeds": "a training job takes one --seed; --sweep JOB.seed=1,2,3 repeats that job with each seed",
    "eval-split": "--validation-share 0.1 holds out a part of the data",
    "choices guided-choice": """the recipe batch takes --json-schema '{"enum": ["yes", "no"]}'""",
    "pii mask-pii redact-pii remove-pii redact anonymize": "the recipe documents takes --remove-pii; or "
    "add the block pii (docs/reference/blocks.md) to a copy of the recipe: tokenmill recipes NAME --copy "
    "mine.yaml",
    "min-words max-words": "no block checks only the length; gopher_quality limits the number of words, but "
    "drops documents by its other rules too (docs/reference/blocks.md)",
}
"""More advice, used only once a flag has been rejected, since a nested key may have such a name."""


def find_standard_name(word: str) -> str:
    """Return the standard name for an option's name or alias, or "" if the word is neither.

    >>> find_standard_name("num_train_epochs"), find_standard_name("N"), find_standard_name("colour")
    ('epochs', 'nodes', '')
    """
    return _NAMES.get(word.replace("_", "-"), "")


def find_advice(word: str, value: str = "") -> str:
    """Return advice on what to type instead of an option that a recipe lacks, or "" if there is none."""
    name = find_standard_name(word) or word.replace("_", "-")
    advice = next((advice for names, advice in _ADVICE.items() if name in names.split()), "")
    return advice.replace("<name>", name).replace("<value>", value or "VALUE")


def find_hint(name: str) -> str:
    """Return a hint on how to do what a rejected flag asks for, or "" if there is none."""
    return next((hint for names, hint in _HINTS.items() if name in names.split()), "")
