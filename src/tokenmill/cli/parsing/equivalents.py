"""Options of other programs (vLLM, llama.cpp, lm-eval, sbatch) that tokenmill commands accept too.

``words`` rewrites each such option into our own options. An option that asks for what tokenmill does anyway
is dropped, with a note to the user.
"""

import re
from typing import NamedTuple

from tokenmill.api.arguments import DRY_RUN
from tokenmill.cli.parsing.vocabulary import OUTPUT_NAMES

FILE_NAME = r"(?i:.*\.(?:jsonl?|[ct]sv|html|md|txt|ya?ml|parquet|xlsx|out|log|safetensors|bin|pt|onnx|zip))"
"""Matches a name with a file extension, which is therefore not meant as a folder."""
DTYPE_NAMES = {"bf16": "bfloat16", "f32": "float32", "fp32": "float32", "float": "float32"}
_ANY_VALUE = r"([^-].*)"
_COUNT = r"(\d+)"
_SETTINGS = r"(\w+=[^,]+(?:,\w+=[^,]+)*),?"
"""Matches lm-eval's ``key=value,key=value`` lists."""


class Equivalent(NamedTuple):
    """The translation of another program's option.

    It has either ``words`` or a ``note``, so that no option is dropped silently.
    """

    words: str = ""
    """Our options that replace it. ``{}`` is filled with the first group of ``value``."""
    value: str = ""
    """A regular expression for the values to which the translation applies. Empty for a flag."""
    note: str = ""
    """The reason why the option is not needed."""

    def rewrite(self, value: str) -> list[str] | None:
        """Return our words for the option, or None if the translation does not apply to this value."""
        # A flag has no value pattern, and is typed without a value or with "true".
        match = re.fullmatch(self.value or "|[Tt]rue", value)
        if match is None:
            return None
        if self.value == _SETTINGS:
            return [f"--{setting}" for setting in match[1].split(",")]
        return [word.format(*match.groups()) for word in self.words.split()]


_GENERATING_COMMANDS = "generate chat serve"
"""The commands that generate text with a model. Each group of commands is a space-separated string."""
_MODEL_COMMANDS = f"{_GENERATING_COMMANDS} evaluate"
_SET_ENGINE = "--set benchmarks.engine"
_DRY_RUN_COMMANDS = (
    "run resume repeat map submit datatrove evaluate gc remove verify inspect training-summary"
)
_PLAN_NOTE = "This command only shows the plan."
EQUIVALENTS = {
    # An earlier --executor stays, so that a batch script's command is planned as it would run.
    (_DRY_RUN_COMMANDS, "--executor"): Equivalent("--dry-run", DRY_RUN),
    ("serve", "--executor"): Equivalent("--executor slurm --dry-run", DRY_RUN),
    ("plan", "--executor"): Equivalent(value=DRY_RUN, note=_PLAN_NOTE),
    ("plan", "--dry-run"): Equivalent(note=_PLAN_NOTE),
    (_MODEL_COMMANDS, "--batch-size --max-batch-size"): Equivalent(
        value=r"\d+|auto(:\d+)?", note="Batches are formed automatically."
    ),
    (_MODEL_COMMANDS, "--trust-remote-code"): Equivalent(
        note="Supported model families need no remote code; --allow-module MODULE allows a custom layer."
    ),
    (_MODEL_COMMANDS, "--enable-prefix-caching"): Equivalent(
        note="Prefixes are cached if the model allows it."
    ),
    (_MODEL_COMMANDS, "--enable-chunked-prefill"): Equivalent(note="Chunked prefill is always on."),
    # A smaller share is meant to leave memory to other programs, so it must not be ignored.
    (_MODEL_COMMANDS, "--gpu-memory-utilization"): Equivalent(
        value=r"0?\.9\d*|1(\.0)?", note="The KV cache is sized from the free GPU memory."
    ),
    (_GENERATING_COMMANDS, "--n-gpu-layers --gpu-layers -ngl"): Equivalent(
        value=r"99|[1-9]\d\d+|-1|all", note="If a GPU is used, all layers are on it."
    ),
    (_GENERATING_COMMANDS, "-ngl --n-gpu-layers --gpu-layers"): Equivalent("--device cpu", "0"),
    # A small number may be sbatch's CPUs.
    (_GENERATING_COMMANDS, "-c"): Equivalent("--context {}", r"(0|512|\d{4,})"),
    (_GENERATING_COMMANDS, "--load-in-4bit"): Equivalent("--quantization nf4"),
    (_GENERATING_COMMANDS, "--load-in-8bit"): Equivalent("--quantization int8"),
    ("chat serve", "--jinja"): Equivalent(note="Chats always use the model's own template."),
    ("generate chat", "-n"): Equivalent("--max-new-tokens {}", _COUNT),
    ("generate chat", "-t"): Equivalent("--threads {}", r"([2-9]|\d\d+)"),  # 0 and 1 may be temperatures
    ("generate chat", "--gpus"): Equivalent("--device cuda --tp {}", r"([1-9]\d*)"),
    ("generate chat", "--stream"): Equivalent(note="A single answer is always streamed."),
    ("generate chat", "--greedy"): Equivalent("--temperature 0"),
    ("chat", "--interactive --conversation -i -cnv"): Equivalent(note="A chat is always a conversation."),
    ("serve", "--cont-batching"): Equivalent(note="Batching is always continuous."),
    ("serve", "--metrics"): Equivalent(note="GET /metrics is always served."),
    ("serve", "--enable-auto-tool-choice"): Equivalent(note="A request may always offer tools."),
    ("serve", "--tool-call-parser --reasoning-parser"): Equivalent(
        value=_ANY_VALUE, note="The format is detected from the model."
    ),
    ("serve", "--nodes -N"): Equivalent(value="1", note="A server always runs on one node."),
    ("serve", "--gpus-per-node"): Equivalent("--gpus {}", _COUNT),
    ("serve", "--cpus-per-task"): Equivalent("--set jobs.serve.resources.cpus={}", _COUNT),
    ("serve evaluate", "--gres"): Equivalent("--gpus {}", r"gpu:(\d+)"),
    ("evaluate serve", "--gres"): Equivalent("--gpu-type {0} --gpus {1}", r"gpu:(\w[\w.-]*):(\d+)"),
    ("evaluate", "--data-parallel-size"): Equivalent("--gpus {}", _COUNT),
    ("evaluate", "--tensor-parallel-size --tp"): Equivalent(
        value="1", note="Each task loads the whole model, without tensor parallelism."
    ),
    ("evaluate", "--cpus-per-task"): Equivalent("--set benchmarks.resources.cpus={}", _COUNT),
    ("evaluate", "--mail-user"): Equivalent("--notify mailto:{}", _ANY_VALUE),
    ("evaluate", "--log-samples --save-details"): Equivalent(
        note="Every answer is always saved in the run folder. --output-items FILE writes them as a table."
    ),
    ("evaluate", "--model-args --gen-kwargs"): Equivalent("--KEY=VALUE", _SETTINGS),
    ("evaluate", "--device"): Equivalent("--device cuda", "cuda:0"),
    ("evaluate", "--dtype"): Equivalent(_SET_ENGINE + ".dtype={}", "(auto|float32|bfloat16)"),
    ("evaluate", "--quantization --quantize --weights"): Equivalent(
        _SET_ENGINE + ".weights={}", "(int8|int4|nf4)"
    ),
    ("evaluate", "--load-in-4bit"): Equivalent(_SET_ENGINE + ".weights=nf4"),
    ("evaluate", "--load-in-8bit"): Equivalent(_SET_ENGINE + ".weights=int8"),
    ("evaluate", "--perplexity"): Equivalent("--tasks perplexity"),
    ("evaluate", "--metric --metrics"): Equivalent("--tasks perplexity", "perplexity|ppl"),
    ("evaluate", "--text-column"): Equivalent('--columns {{"text":"{}"}}', r"([\w.][\w. -]*)"),
    ("evaluate", " ".join(OUTPUT_NAMES)): Equivalent("--output-file {}", f"({FILE_NAME})"),
    ("export", "--merge --merge-lora --merge-adapter"): Equivalent(
        note="All formats except `adapter` contain the merged weights."
    ),
    ("export", "--private"): Equivalent(note="A new repository is private unless you add --public."),
    ("export", "--safe-serialization"): Equivalent(note="An exported folder always uses safetensors."),
    ("export", "--adapter-only --lora-only"): Equivalent("--format adapter"),
    ("export", "--repo-id --hub-model-id"): Equivalent("--output hf://{}", r"(?:hf://)?(\w[\w.-]*/[\w.-]+)"),
    ("status", "--me --all -a"): Equivalent(note="All runs in the folder are listed."),
    ("inspect", "--dropped --rejected"): Equivalent(note="Dropped documents are shown next to kept ones."),
    ("report", "--format"): Equivalent("--csv", "csv"),
    ("ui", "--host"): Equivalent(value=r"localhost|127\.0\.0\.1", note="The page is always on localhost."),
    ("ui", "--no-browser"): Equivalent(note="The command only prints the address."),
    ("cancel", "--yes -y"): Equivalent(note="This command asks for no confirmation."),
    ("gc", "-n"): Equivalent("--dry-run"),
}
"""The translations, by space-separated commands and option names.

The first one that fits the value applies, before any other interpretation of the option's name.
"""
CONTRADICTIONS = [
    ("--private", "--public"),
    *(
        (dropped_option, pilot_option)
        for dropped_option in ("--executor", "--dry-run")
        for pilot_option in ("--pilot", "--pilot-share")
    ),
]
"""Pairs of an option that is dropped with a note, and an option that would make the note false."""


def find_equivalents(command: str, name: str) -> list[Equivalent]:
    """Return the possible translations of an option in a command."""
    return [
        equivalent
        for (commands, names), equivalent in EQUIVALENTS.items()
        if command in commands.split() and name in names.split()
    ]
