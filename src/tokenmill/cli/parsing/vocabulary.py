"""Lookup tables for parsing command lines, mainly used by ``parsing.words``.

They hold an example of each command, other programs' names for our options, and advice on options that
tokenmill lacks.
"""

from typing import NamedTuple

EXAMPLES = {
    "recipes": "recipes sft",
    "plan": "plan web --data sample://pages",
    "run": "run sft --model HuggingFaceTB/SmolLM2-135M-Instruct --data sample://chat",
    "map": "map 'gzip -c {} > {/.}.gz' texts/*.txt",
    "status": "status runs/sft --watch",
    "logs": "logs runs/sft --follow",
    "resume": "resume runs/sft --time 12:00:00",
    "submit": "submit --site mine --gpus 8 -- python train.py",
    "repeat": "repeat runs/sft",
    "cancel": "cancel runs/long",
    "datatrove": "datatrove pipeline.py --site mine",
    "convert": "convert trl-config.yaml --trainer sft --gpus 8",
    "evaluate": "evaluate runs/sft runs/dpo --tasks hellaswag,piqa --limit 100 --run-dir runs/scores",
    "evaluate signal": "evaluate signal web/0=runs/a web/1=runs/b",
    "evaluate compare": "evaluate compare runs/scores",
    "evaluate leaderboard": "evaluate leaderboard runs/scores --output scores.html",
    "evaluate tasks": "evaluate tasks hellaswag",
    "generate": 'generate runs/own-model "Once upon a time" --temperature 0.8',
    "chat": "chat HuggingFaceTB/SmolLM2-135M-Instruct",
    "serve": "serve runs/sft --port 8000",
    "export": "export runs/sft my-model.gguf --quantization q8_0",
    "ui": "ui runs",
    "report": "report runs/sft",
    "record": "record runs/sft",
    "explain": "explain runs/own-model --job train",
    "alerts": "alerts runs/sft",
    "attach": "attach runs/long --job train --shell",
    "inspect": "inspect runs/web filter --search domain:pyga.me",
    "tokens": "tokens runs/sft --limit 5",
    "samples": "samples runs/own-model 1 --loss",
    "training-summary": "training-summary runs/own-model",
    "fields": "fields own-model train",
    "sync": "sync runs/sft --set 'tracking.trackers=[tensorboard]'",
    "site": "site mine --probe",
    "doctor": "doctor --site mine --nodes 2",
    "completion": "completion bash",
    "schema": "schema recipe",
    "compile": "compile web generate",
    "fetch": "fetch hf://datasets/trl-lib/Capybara capybara",
    "nodes": "nodes runs/long",
    "checkpoint": "checkpoint runs/long --wait",
    "drive": "drive runs/sft",
    "verify": "verify runs/web",
    "remove": "remove runs/web --domain pyga.me",
    "gc": "gc runs --dry-run",
}
"""The example in each command's help. ``tools/check_manual`` runs them all, on runs of the samples."""

OUTPUT_NAMES = ("--output", "-o", "--out", "--output-dir", "--out-dir", "--output-path")
_MODEL = ("--model", "-m", "--model-name-or-path", "--model-path", "--checkpoint")
ARGUMENT_NAMES = {
    "model": _MODEL,
    "models": (*_MODEL, "--models", "--pretrained"),
    "prompts": ("--prompt", "-p"),
    "run_dir": ("--run-dir", "--run"),
    "folders": ("--run-dir", "--run", "--logdir"),
    "job": ("--job", "-j"),
    "target": ("--job", "-j"),
    "steps": ("--step", "--steps"),
    "folder": (*OUTPUT_NAMES, "--outfile", "--local-dir"),
    "site name": ("--site",),
    "tokens shard": ("--run-dir", "--run"),
}
"""Options that can be used in place of a positional argument, by "ARGUMENT" or "COMMAND ARGUMENT".

The help shows the first option of each entry.
"""
OPTION_NAMES = {
    "--yes": ("-y",),
    "--job": ("-j",),
    "--limit": ("-n", "--max-samples"),
    "--tail": ("--lines",),
    "--watch": ("-w", "--follow", "-f"),
    "--follow": ("--watch",),
    "--plan": ("--dry-run",),
    "--output": (*OUTPUT_NAMES, "--output-file"),
    "--max-new-tokens": ("--max-tokens", "--max-gen-toks", "--num-predict", "--n-predict"),
    "--context": ("--max-model-len", "--max-length", "--ctx-size", "--num-ctx"),
    "--tp": ("--tensor-parallel-size", "--tensor-parallel", "-tp"),
    "--temperature": ("--temp",),
    "--repetition-penalty": ("--repeat-penalty",),
    "--system": ("--system-prompt", "-sys"),
    "--served-model-name": ("--alias", "--model-name"),
    "--chat": ("--apply-chat-template", "--use-chat-template"),
    "--quantization": ("--quantize", "--quant"),
    "--no-cuda-graphs": ("--enforce-eager",),
    "--cache-dtype": ("--kv-cache-dtype",),
    "--draft": ("--speculative-model",),
    "--draft-tokens": ("--num-speculative-tokens",),
    "--endpoint": ("--base-url", "--endpoint-url"),
    "--include": ("--include-path",),
    "--allow-code": ("--confirm-run-unsafe-code",),
    "--time": ("-t",),
    "--gpus": ("-G", "--num-gpus"),
    "--mem": ("--memory",),
    "--nodes": ("-N",),
    "doctor --ranks-per-node": ("--ntasks-per-node",),
    "doctor --run-dir": OUTPUT_NAMES,
    "evaluate --run-dir": OUTPUT_NAMES,
    "--shots": ("--num-fewshot", "--num-shots", "--few-shot"),
    "evaluate --tasks": ("--task", "--benchmark", "--benchmarks", "--data", "--dataset"),
    "export --dtype": ("--outtype",),
    "generate --file": ("--prompts", "--prompt-file", "--input", "--input-file", "--data"),
    "map --dry-run": ("--dryrun",),
    "recipes --copy": OUTPUT_NAMES,
    "repeat --run-dir": OUTPUT_NAMES,
}
"""Aliases of our options, by "OPTION" or "COMMAND OPTION". A command's own options take precedence."""


class Advice(NamedTuple):
    """The explanation for a command or an option that tokenmill does not have."""

    reason: str
    words: str = ""
    """The words to type instead. For an option, ``{}`` is replaced with its value."""
    is_flag: bool = False
    is_needless: bool = False
    """Whether the command does the same without the option.

    If not, a corrected command is suggested only if there are ``words``.
    """


AVERAGING = "To average models or checkpoints, see 'Merge models' in docs/reference/pretraining.md."
BRANCHING = (
    "To branch a stopped or finished training run, copy its folder with `cp -a RUN NEW`, "
    "and pass the changed flags to `tokenmill resume NEW`."
)
REPEATING = (
    "`tokenmill repeat RUN` computes a run again unchanged. For a variant, `tokenmill record RUN` prints "
    "the run's command; change its values, and add a new --run-dir."
)
_MODEL_COMMANDS = "generate chat serve evaluate"
ADAPTER_ADVICE = Advice("Pass the adapter as the model; its adapter_config.json names the base model.")
OPTION_ADVICE = {
    (_MODEL_COMMANDS, "--lora --adapter --peft --lora-modules"): ADAPTER_ADVICE,
    (_MODEL_COMMANDS, "--revision"): Advice("Add the revision to the model's name: OWNER/NAME@REVISION."),
    ("generate chat serve", "--gpu-memory-utilization"): Advice(
        "The KV cache takes the free GPU memory, unless you limit it with --cache-tokens N."
    ),
    ("generate chat", "--do-sample"): Advice("A --temperature above 0 samples, and 0 does not."),
    ("serve", "--parallel -np --max-num-seqs"): Advice(
        "Batches are formed automatically. --max-requests N limits the number of concurrent requests."
    ),
    ("serve", "--max-tokens --max-new-tokens --temperature --top-p --top-k --seed"): Advice(
        "Clients choose this in each request."
    ),
    ("serve", "--detach"): Advice("With --site, the command returns once the server answers.", is_flag=True),
    ("evaluate", "--api-key"): Advice(
        "Other users can read a command line, so the key goes into a file.", "--api-key-file api_key"
    ),
    ("evaluate", "--gpus-per-node"): Advice("Pass the total number of GPUs instead.", "--gpus {}"),
    ("evaluate", "--tensor-parallel-size --tensor-parallel --tp"): Advice(
        "Each GPU gets the whole model. --gpus N sets the number of GPUs."
    ),
    ("serve", "--data-parallel-size"): Advice("A server splits one model over the GPUs of --gpus N."),
    ("evaluate", "--dtype"): Advice("Choose auto, float32 or bfloat16."),
    ("evaluate", "--quantization --quantize --weights"): Advice("Choose int8, int4 or nf4."),
    ("evaluate", "--metric --metrics"): Advice(
        "Each task reports its own metrics. Your own data is scored by exact match, unless you pass --judge."
    ),
    ("evaluate", "--compare-base --compare --baseline --base"): Advice(
        "Name both models, as in `tokenmill evaluate before=BASE_MODEL after=RUN`."
    ),
    ("export", "--average --average-last"): Advice(AVERAGING),
    ("repeat", "--seed --lr --steps --epochs"): Advice(REPEATING),
    ("report", "--dropped --rejected"): Advice(
        "`tokenmill inspect RUN` shows the dropped documents with their reasons.", is_flag=True
    ),
    ("evaluate", "--list --list-tasks"): Advice("`tokenmill tasks` lists the benchmarks.", is_flag=True),
    ("inspect", "--output -o"): Advice(
        "The page is written to the run's inspect.html. All dropped documents are in each job's output "
        "`rejected`."
    ),
    ("status report", "--config --options --settings"): Advice(
        "`tokenmill record RUN` prints the run's command with all values that were set.", is_flag=True
    ),
    ("gc", "--keep --keep-last"): Advice(
        "`gc` keeps the result and the permanent checkpoints of a finished training run. "
        "A new run keeps only its newest N checkpoints with `tokenmill run RECIPE --save-total-limit N`."
    ),
    ("evaluate", "--seed"): Advice("The seeds of an evaluation are fixed."),
    ("serve evaluate", "--nodes --gres"): Advice(
        "--gpus N sets the number of GPUs, and --gpu-type sets their type."
    ),
    ("export", "--adapter --lora --peft"): Advice(
        "--format adapter writes only the adapter, into a folder.", is_flag=True
    ),
    ("export", "--overwrite --force -f"): Advice(
        "An export never overwrites files. Delete the old export, or choose another name.", is_flag=True
    ),
    ("export", "--push-to-hub"): Advice("Pass hf://OWNER/NAME as the destination."),
    ("map", "-k --keep-order"): Advice(
        "The outputs are always in the order of the items.", is_flag=True, is_needless=True
    ),
    ("map", "--resume --resume-failed"): Advice(
        "Repeating the same command runs only the unfinished items.", is_flag=True, is_needless=True
    ),
    ("map", "-n --max-args"): Advice("Each command gets one item. If you mean sbatch's -n, use --ntasks."),
    ("status", "-l"): Advice("Name a run to see its details.", is_flag=True),
    ("cancel", "--all"): Advice("Name each run; `tokenmill status` lists them.", is_flag=True),
    ("site", "--partition --account --qos"): Advice("Set this in the site file, or pass it to `run`."),
    ("status", "--user -u"): Advice("Runs are listed by folder, not by user."),
    ("ui", "--output -o"): Advice("`tokenmill report RUN` writes the curves to an HTML page."),
    ("ui", "--host"): Advice("The page is served on this machine only; the command prints an ssh tunnel."),
    ("report record alerts sync nodes gc ui tokens", "--job"): Advice("This command covers the whole run."),
    ("gc cancel", "--force -f"): Advice(
        "This command asks for no confirmation.", is_flag=True, is_needless=True
    ),
}
"""Advice on options that some commands lack, by space-separated commands and option names."""
STEP_OPTION = r"--((\w+-)?step|steps|(ckpt|checkpoint)(-\w+)?|iter|iteration)"
"""Matches the options by which other programs choose a checkpoint, such as --ckpt-step."""
STEP_ADVICE = Advice("A checkpoint is named by its run and its step, as in RUN@STEP.")
OTHER_COMMAND = {
    "chat --prompt": Advice("`generate` answers a single prompt.", "generate --chat"),
    "generate --interactive": Advice("`chat` starts an interactive conversation.", "chat", is_flag=True),
}
"""Options that belong to another command. The suggested command drops a flag, but keeps other options."""
