"""Translate the command names of SLURM, TRL, lm-eval, vLLM, Ollama and the Hub's client to ours.

A name with the same meaning, such as ``squeue`` for ``status``, is accepted. For other known names, the error
says what to type instead.
"""

import itertools
import os
import re
import shutil
from collections.abc import Collection, Sequence

from tokenmill.cli.parsing.path_values import find_run
from tokenmill.cli.parsing.vocabulary import AVERAGING, BRANCHING, REPEATING, Advice
from tokenmill.cli.parsing.words import suggest
from tokenmill.config.typos import correct_typo
from tokenmill.errors import TokenmillError

_MIN_ABBREVIATION = 5
"""Minimum length of an abbreviated command. Shorter prefixes, such as doc and data, are other words."""
_YAML = (".yaml", ".yml")
SAME_COMMANDS = {
    "evaluate": ("eval", "evaluation", "benchmark"),
    "evaluate tasks": ("tasks", "benchmarks"),
    "status": ("ls", "list", "ps", "runs", "jobs", "queue", "squeue", "sacct"),
    "status --watch": ("watch", "monitor"),
    "status --checkpoints": ("checkpoints",),
    "logs": ("log",),
    "gc": ("clean", "cleanup"),
    "cancel": ("scancel", "stop", "kill"),
    "run --detach": ("submit", "sbatch"),
    "run sft": ("sft",),
    "run dpo": ("dpo",),
    "run verifiable-rewards": ("grpo",),
    "generate": ("complete", "infer", "predict"),
    "ui": ("dashboard", "plot", "chart", "curves", "compare", "diff"),
    "report --metrics": ("metrics", "loss"),
    "evaluate --tasks=perplexity": ("ppl",),
    "repeat": ("reproduce",),
    "training-summary": ("training_summary",),
}
"""Maps each of our commands to the synonyms that are accepted in its place."""
_SHOW_NAMES = "show info stats results summary"
_TRAIN_NAMES = "train training pretrain"
_ADVICE = {
    _TRAIN_NAMES: Advice(
        "`tokenmill run own-model` trains a model from scratch. An existing model is fine-tuned by "
        "`tokenmill run sft`, or trained on plain text by `tokenmill run continue-pretraining`."
    ),
    "finetune fine-tune tune": Advice("The recipe `sft` fine-tunes --model on --data.", "run sft ..."),
    "dedup deduplicate": Advice(
        "The recipe `dedup` removes duplicates. Run it with --data FILES.", "run dedup --data <DOCUMENTS> ..."
    ),
    "filter": Advice(
        "Filters are blocks of the data recipes, such as `web` and `documents`. "
        "To choose among them, edit a copy: `tokenmill recipes NAME --copy mine.yaml`."
    ),
    "quantize": Advice(
        "`tokenmill export MODEL FILE.gguf --quantization TYPE` writes a quantized model; its --help lists "
        "the types. The recipe `quantize` compares methods."
    ),
    "merge": Advice(
        f"{AVERAGING} For LoRA, the recipe `merge-adapter` merges a separate adapter into its base model, "
        "and `tokenmill export RUN FOLDER` writes a run's merged model."
    ),
    "download pull": Advice(
        "A model is downloaded when it is first used. `tokenmill fetch SOURCE FOLDER` copies a data set, "
        "such as hf://datasets/OWNER/NAME."
    ),
    "rm delete": Advice(
        "To delete a whole run, stop it and delete its folder. `tokenmill gc RUN` deletes only the files "
        "that a run no longer needs, and `tokenmill remove --help` shows how to delete documents."
    ),
    "prune": Advice(
        "`tokenmill gc RUN` frees disk space, also by deleting earlier checkpoints. "
        "With --dry-run, it only lists the files."
    ),
    "cache du size": Advice("`gc --dry-run` shows the sizes of runs and caches.", "gc <runs> --dry-run"),
    "tensorboard": Advice("`tokenmill ui` shows the curves of runs.", "ui <runs> ..."),
    "continue retry requeue resubmit": Advice("`resume` continues a run.", "resume <RUN> ..."),
    "restart": Advice(f"`tokenmill resume RUN` continues a run where it has stopped. {REPEATING}"),
    _SHOW_NAMES: Advice("`report RUN` shows the results of a run, and `status` lists the runs.", "status"),
    "recipe": Advice("`recipes` shows a recipe.", "recipes <NAME> ..."),
    "init new": Advice("Begin with a copy of a recipe: `tokenmill recipes NAME --copy mine.yaml`."),
    "estimate": Advice("`plan` estimates time and disk space.", "plan <RECIPE> ..."),
    "check validate": Advice(
        "`tokenmill verify RUN` checks the files of a run, `tokenmill plan RECIPE` checks a recipe, "
        "and `tokenmill doctor` checks the machine."
    ),
    "srun launch start": Advice(
        "`tokenmill run RECIPE` starts a recipe, and `tokenmill submit -- COMMAND` starts your own script."
    ),
    "sinfo": Advice("`tokenmill site NAME --probe` writes the partitions of your cluster into a site file."),
    "env": Advice(
        "`tokenmill record RUN` shows the packages of a run, and `tokenmill doctor` tests the machine."
    ),
    "version": Advice("`tokenmill --version` prints the version."),
    "rerun redo replay": Advice(REPEATING),
    "cp copy clone fork branch": Advice(BRANCHING),
    "mv move rename": Advice(
        "Stop the run, and move its folder with `mv RUN NEW`. All commands work on the moved folder."
    ),
    "rollback rewind revert restore": Advice(
        "`tokenmill resume RUN --from-step N` goes back to a checkpoint."
    ),
    "average soup": Advice(AVERAGING),
    "count count-tokens wc": Advice(
        "`tokenmill run tokens --data FILES --tokenizer MODEL` tokenizes documents, "
        "and prints the number of tokens."
    ),
    "cat head sample": Advice(
        "`inspect RUN` shows documents, `tokens FILE` decodes tokens, `samples RUN STEP` "
        "shows a training batch, and `generate MODEL` samples text."
    ),
}
"""Advice for commands that tokenmill does not have, by their space-separated names.

In the suggested words, ``<DEFAULT>`` is replaced with the next typed argument, and ``...`` with the typed
options. An entry has no words if no single command does what was typed.
"""


def translate_command(words: Sequence[str]) -> list[str]:
    """Return a command line in which a synonym of a command is replaced with our command.

    >>> translate_command(["submit", "web", "--site", "mine"])
    ['run', 'web', '--site', 'mine', '--detach']
    """
    name, *rest = words
    arguments, options = _split_arguments(rest)

    # Names whose meaning depends on the arguments.
    if name in ("submit", "sbatch") and _is_for_script(rest):
        return ["submit", *rest]
    if name == "tail":
        has_count = any(re.match(r"-f?n|--lines|--tail", word) for word in options)
        return ["logs", *rest] if has_count else ["logs", *rest, "--tail", "10"]
    if name in _SHOW_NAMES.split() and arguments and _is_path_or_run(arguments[0]):
        name = "report"
    if name in ("compare", "diff") and any(re.match("--(task|suite|data|bench)", word) for word in options):
        name = "evaluate"
    if name == "convert" and _names_model(arguments[:1] or options):
        name = "export"
    if name == "tokenize":
        return ["run", "tokens", "--data", *rest] if arguments else ["run", "tokens", *rest]
    if name == "push" and len(arguments) == 2:  # `upload` is only advised, since its order is ambiguous
        return [*_build_upload(name, arguments), *options]

    # Plain synonyms. If our command has a flag, as in "run --detach", the flag goes after the typed words.
    for command, synonyms in SAME_COMMANDS.items():
        if name in synonyms:
            command_words, dashes, flag = command.partition("--")
            return [*command_words.split(), *rest, *(dashes + flag).split()]
    return [name, *rest]


def _is_path_or_run(word: str) -> bool:
    """Return whether a word contains a slash, or is the name of a run in runs/."""
    return "/" in find_run(word)


def _is_for_script(words: Sequence[str]) -> bool:
    """Return whether ``submit`` is given a script rather than a recipe. Either may follow ``--``."""
    if "--" not in words:
        asks_only_for_help = set(words) <= {"-h", "--help"}
        return asks_only_for_help or any(word.endswith((".py", ".sh")) for word in words[:2])
    from tokenmill.recipes import find_recipe  # deferred: other commands start without it

    # After "--", only a single word that is neither a program nor a script can be a recipe.
    command = words[words.index("--") + 1 :]
    if len(command) != 1 or shutil.which(command[0]) or command[0].endswith((".py", ".sh")):
        return True
    try:
        find_recipe(command[0])
    except TokenmillError:
        return True
    return False


def advise_command(words: Sequence[str]) -> str:
    """Return advice on what to type in place of an unknown command, or "" if there is none."""
    from tokenmill.recipes import list_recipes  # deferred: only a mistake needs it

    name, *rest = words
    arguments, options = _split_arguments(rest)
    if name in ("push", "upload"):
        if options or arguments[2:]:
            return "`tokenmill export MODEL hf://OWNER/NAME` uploads a model; its --help lists the options."
        return suggest(_build_upload(name, arguments))
    if name in _SHOW_NAMES.split() and arguments and arguments[0] in list_recipes():
        name = "recipe"
    has_model = bool(arguments or {"-m", "--model"} & set(options))
    if name == "perplexity" and has_model:  # without a model, the recipe of that name is meant
        return suggest(["evaluate", *rest, "--tasks", "perplexity"])
    is_recipe = bool(arguments) and (arguments[0] in list_recipes() or arguments[0].endswith(_YAML))
    if is_recipe and name in (*_TRAIN_NAMES.split(), "start", "launch"):
        return suggest(["run", *rest])
    if advice := _look_up_advice(name, arguments, options):
        return advice
    return suggest(["run", *words]) if name in list_recipes() or name.endswith(_YAML) else ""


def _look_up_advice(name: str, arguments: Sequence[str], options: Sequence[str]) -> str:
    """Return the ``_ADVICE`` entry for a name, with a suggested command if one fits, or else ""."""
    for names, advice in _ADVICE.items():
        if name in names.split():
            suggested_words = _fill_template(advice.words, arguments, options)
            keeps_typed_words = {*arguments, *options} <= set(suggested_words)
            if not suggested_words or not keeps_typed_words:
                return advice.reason  # a command without some of the typed words would do something else
            return f"{advice.reason} {suggest(suggested_words)}"
    return ""


def correct_command(name: str, commands: Collection[str]) -> str:
    """Return the command that a word misspells or abbreviates, or "" if there is none."""
    completions = [command for command in commands if command.startswith(name)]
    if len(completions) == 1 and len(name) >= _MIN_ABBREVIATION:
        return completions[0]
    return correct_typo(name, commands)


def _names_model(words: list[str]) -> bool:
    """Return whether ``convert`` is meant for a model, and not for a config."""
    has_value = any("=" in word or not word.startswith("-") for word in words)
    return has_value and not any(word.lower().endswith(_YAML) for word in words)


def _split_arguments(words: list[str]) -> tuple[list[str], list[str]]:
    """Split words into those before the first option, and all remaining ones."""
    arguments = list(itertools.takewhile(lambda word: not word.startswith("-"), words))
    return arguments, words[len(arguments) :]


def _build_upload(name: str, arguments: list[str]) -> list[str]:
    """Return the ``export`` command that does what ``push`` or ``upload`` with these arguments asks for."""
    if name == "upload" and arguments[1:] and not os.path.exists(arguments[0]):
        arguments = [arguments[1], arguments[0]]  # `hf upload` names the repository first
    model, repository = _fill_template("<MODEL> <OWNER/NAME>", arguments, [])
    return ["export", model, "hf://" + repository.removeprefix("hf://")]


def _fill_template(template: str, arguments: Sequence[str], options: Sequence[str]) -> list[str]:
    """Fill the placeholders of an ``_ADVICE`` command with the typed arguments and options."""
    remaining_arguments = iter(arguments)
    words: list[str] = []
    for word in template.split():
        if word == "...":
            words += options
        elif not word.startswith("<"):
            words.append(word)
        elif words and words[-1] in options:  # the user has typed the option that this placeholder belongs to
            words.pop()
        else:
            words.append(next(remaining_arguments, word.strip("<>")))
    return words
