"""The commands of a release's manual, changed so that they need no cluster, no network and little time.

A command that would start a run becomes a dry run. A command that reads a run gets one of ``TINY_RUNS``,
which each side makes for itself.
"""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from tools.lib.manual_commands import read_commands, read_files, shrink, split_command
from tools.lib.manual_pages import expand_variables

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""The mock of the Hub has a tiny random model under this name."""
OTHER_PROGRAM = "it calls another program"

_TUNING = "{num_epochs: 1, batch_size: 16, plain: true}"
_SFT = f"run sft --set inputs.model={MODEL} --set inputs.conversations=chats.jsonl"
_SFT += f" --set 'jobs.sft.config+={_TUNING}'"
TINY_RUNS = {
    "own-model": (
        "run own-model --set inputs.documents=my-texts"
        " --set 'jobs.clean.config.blocks=[{kind: sample, share: 0.9}]'"
        " --set jobs.tokenizer.config.report_text_bytes=0"  # counting words takes seconds to start
        " --set 'jobs.size.config={flops: 1e9, min_tokens: 1}'"  # with minutes, the load would decide
        " --set 'jobs.train.config={preset: test, seq_len: 64, batch_size: 2, microbatch_size: 2,"
        " num_steps: 4, schedule: {warmup_steps: 1}}'"
        " --set 'jobs.generate.config+={max_new_tokens: 4, engine: {plain: true}}'"
    ),
    "tokens": (
        "run tokens --set inputs.documents=my-texts --set jobs.tokenizer.config.vocab_size=300"
        " --set jobs.tokens.config.heldout_share=0.2 --set jobs.tokenizer.config.report_text_bytes=0"
    ),
    "sft": _SFT,
    "lora": f"{_SFT} --set jobs.sft.config.lora.rank=2",
    "dpo": (
        f"run dpo --set inputs.model={MODEL} --set inputs.preferences=pairs.jsonl"
        f" --set 'jobs.dpo.config+={_TUNING}'"
    ),
    "scores": f"evaluate {MODEL} --tasks piqa --plain",
    "map": "map echo 1 2",
}
"""The command that makes each ``runs/tiny-NAME``, in the words of the first release that needs the run."""
_TUNING_JOBS = {"sft": "sft", "lora": "sft", "dpo": "dpo"}

_READ_RUN = r"(?<!-o )(?<!--run-dir )\bruns/"
_STAND_INS = (
    (_READ_RUN + r"(sft|support|tuned|calls|chat|lfm|a)(?![\w-])", "runs/tiny-sft"),
    (_READ_RUN + r"(lora|b)\b", "runs/tiny-lora"),
    (_READ_RUN + r"dpo\b", "runs/tiny-dpo"),
    (_READ_RUN + r"(tokens|texts|shards)\b", "runs/tiny-tokens"),
    (_READ_RUN + r"(scores-\w|\*)", "runs/tiny-scores"),
    (_READ_RUN + r"sizes\b", "runs/tiny-map"),
    (_READ_RUN + r"(?!tiny-)[\w-]+", "runs/tiny-own-model"),
    (r"/scratch/dump:", "runs/tiny-tokens:"),
    (r"/scratch/", "scratch/"),
    (r"=(SHARDS|TOKENS)\b", "=runs/tiny-tokens:tokens.train"),
    (r"=HELDOUT\b", "=runs/tiny-tokens:tokens.heldout"),
    (r"\b(\w*MODEL|LLAMA_\w+|STUDENT|TEACHER|(?<!/)OWNER/NAME)\b", MODEL),
    (r"(LiquidAI|Qwen|meta-llama)/[\w.-]+", MODEL),
    (r"--site (NAME|my-cluster)", "--site mine"),
    (r"^(site .*)\bmine\b", r"\1probed"),  # every page has the site mine already
    (r"sample://pages|commoncrawl://[^\s']+|\w*CRAWL/\*\.warc\.gz", "pages"),
    (r"\bDOCUMENTS\b|(?<==)(texts|clean|scored|domain|web)/\*[\w.]+", "my-texts"),
    (r"conversations=(ROWS|hf://[^\s']+)", "conversations=chats.jsonl"),
    (r"preferences=(ROWS|hf://[^\s']+)", "preferences=pairs.jsonl"),
    (r"\b(rows|pairs)\.parquet", r"\1.jsonl"),
    (r"--suite (high-signal|instruct)", "--tasks piqa"),
    (r"\bhigh-signal\b", "piqa"),
    (r"(inspect \S+) filter", r"\1 clean"),
    (r"(samples \S+) 1\d\d\S*", r"\1 2"),
)
"""Pattern and replacement for the runs, placeholders and downloads that the manuals name."""

_SKIPPED = (
    (r"^ui\b|^serve (?!.*--site)", "it serves until it is stopped"),
    (r"(https?|s3)://|^export .* hf://|^sync |--notify", "it needs an outside service"),
    (r"ifeval|suite=instruct|--tasks \S+\.yaml", "it loads the tasks of lm-evaluation-harness"),
    (r"--(pilot|simulate)\b|--executor (mpi|torchrun|allocation)", "it has no small form"),
)
_ADDED_OPTIONS = (
    (r"^(run|repeat|doctor|serve) |^doctor$", "--dry-run"),
    (r"^(resume|evaluate|map) .*--(site|controller)", "--dry-run"),
    (r"^resume .*(text_key|columns|language)=", "--dry-run"),  # these do not fit the tiny runs' input
    (r"^(run|plan) llama.*tokens=runs/tiny-tokens", "--set jobs.train.config.vocab_size=300"),
    (r"^(run|plan) (web|fineweb|dclm) ", "--set inputs.language_model=lid.176.ftz"),
    # The executor local works in the forked process, which has torch already.
    (
        r"^(map|fetch|evaluate(?! (tasks|compare|leaderboard|signal))) (?!.*--(dry-run|workers))",
        "--executor local",
    ),
    (r"^(generate|chat|evaluate(?! (tasks|compare|leaderboard|signal))) ", "--plain"),  # compiles no kernels
    (r"^generate (?!.*--max-new-tokens)", "--max-new-tokens 4"),
)
_WRITES_INPUT = re.compile(r"mkdir -p \w+|(echo|ls) [^>]* >>? \w[\w.-]*")


@dataclass(frozen=True)
class Command:
    """A line of the manual, and what is run for it."""

    written: str
    arguments: str = ""
    """The words after ``tokenmill``, quoted as for a shell."""
    writes_input: bool = False
    """Whether a shell runs the line, since later commands read its file."""
    skip_reason: str = ""
    tuned_checkpoint: str = ""
    """A checkpoint whose record ``tuning`` counts as output. Scripts read it, but no command prints it."""


@dataclass(frozen=True)
class Page:
    """Commands that run in order in one folder, and the files that their page shows."""

    name: str
    commands: list[Command]
    files: dict[str, str]


def read_page(path: Path) -> Page:
    """Return a page of the manual with its commands made small."""
    text = path.read_text(encoding="utf-8")
    lines = expand_variables(read_commands(text))
    return Page(path.stem, [adapt_command(line) for line in lines], read_files(text))


def adapt_command(written: str) -> Command:
    """Return what is run for a line of a shell block, or why nothing is."""
    arguments = shlex.join(split_command(written))
    if not arguments:
        writes_input = bool(_WRITES_INPUT.fullmatch(written))
        return Command(written, writes_input=writes_input, skip_reason=OTHER_PROGRAM)
    for pattern, reason in _SKIPPED:
        if re.search(pattern, arguments):
            return Command(written, skip_reason=reason)
    for pattern, replacement in _STAND_INS:
        arguments = re.sub(pattern, replacement, arguments)
    arguments, separator, items = arguments.partition(" ::: ")  # the options of map precede its items
    for pattern, option in _ADDED_OPTIONS:
        if re.search(pattern, arguments) and option not in arguments:
            arguments += f" {option}"
    arguments = shrink(f"tokenmill {arguments}", source="")[0].removeprefix("tokenmill ")
    if not {"--json", "--quiet", "--help", "--version", "-f"} & set(arguments.split()):
        arguments += " --json"
    return Command(written, arguments + separator + items)


def plan_tiny_runs(pages: list[Page]) -> Page:
    """Return the commands that make and report each tiny run which the pages read, or only plan."""
    text = "\n".join(command.arguments for page in pages for command in page.commands)
    lines = []
    for name, start in TINY_RUNS.items():
        if f"runs/tiny-{name}" in text or f"run {name} " in text:
            run = f"runs/tiny-{name}"
            lines.append(Command(f"make {run}", f"{start} --run-dir {run} --executor local --json"))
            lines.append(adapt_command(f"tokenmill status {run}"))
            lines.append(adapt_command(f"tokenmill report {run}"))
            if name in _TUNING_JOBS:
                checkpoint = f"{run}/latest/{_TUNING_JOBS[name]}/checkpoint"
                lines.append(Command(f"read {checkpoint}/index.json", tuned_checkpoint=checkpoint))
    return Page("tiny-runs", lines, {})
