"""The examples that the help prints, as one more page for ``tools/check_manual``.

The examples are one story, which starts from the samples. The page adds only what a reader would bring, such
as a script of their own, and the runs that some examples need but none starts.
"""

import re

from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.cli.parsing.vocabulary import EXAMPLES

__all__ = ["LAPTOP_RECIPES", "format_help_page", "read_examples"]

LAPTOP_RECIPES = (
    "own-model",
    "web",
    "fineweb",
    "documents",
    "dedup",
    "tokens",
    "publish",
    "llama-10m",
    "continue-pretraining",
    "sft",
    "dpo",
    "reward-model",
    "grpo",
    "distill",
    "evaluate",
    "batch",
    "export",
)
"""The recipes whose examples need no GPU and no data of the user's, each after the runs that it reads."""
_FILES = {
    "texts/a.txt": "A text.",
    "train.py": 'import os\n\nprint(os.environ["RANK"])',
    "trl-config.yaml": "model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct",
    "pipeline.py": """\
from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter

LocalPipelineExecutor([JsonlReader("rows"), JsonlWriter("copied")], logging_dir="logs").run()""",
    "rows/a.jsonl": '{"text": "A text."}',
}
_PREPARATIONS = {
    "datatrove": ["pip install datatrove"],
    "sync": ["pip install tensorboard"],
    "evaluate signal": [
        "tokenmill evaluate runs/sft@all --tasks piqa --limit 100 --run-dir runs/a",
        "tokenmill evaluate runs/dpo@all --tasks piqa --limit 100 --run-dir runs/b",
    ],
    "checkpoint": [
        "tokenmill run llama-10m --data runs/documents --max-steps 100000 --seq-len 16 --ntasks 1 "
        "--site mine --detach --run-dir runs/long",
        "until tokenmill checkpoint runs/long; do sleep 15; done",  # it fails until the first step is done
    ],
}
"""The commands that must come before a command's example."""
_WHILE_TRAINING = ("checkpoint", "attach", "nodes", "cancel")
"""The commands whose examples are about ``runs/long``, which trains until the last of them."""


def read_examples(command: str) -> list[str]:
    """Return the examples that ``tokenmill COMMAND --help`` prints, each on one line."""
    result = CliRunner().invoke(app, [*command.split(), "--help"])
    text = re.sub(r"\\\n *", "", result.stdout)
    examples = re.findall(r"^(?:Example:?\n  |  \$ )(tokenmill .*)", text, re.MULTILINE)
    if not examples:
        raise ValueError(f"tokenmill {command} --help prints no example:\n{result.output}")
    return examples


def format_help_page() -> str:
    """Return a page with the examples of the top-level help, of the laptop's recipes and of all commands."""
    names = ["", *(f"run {recipe}" for recipe in LAPTOP_RECIPES)]
    names += [name for name in EXAMPLES if name not in _WHILE_TRAINING]
    names += _WHILE_TRAINING
    commands = ['pip install ".[core]"']
    for name in names:
        commands += [*_PREPARATIONS.get(name, ()), *read_examples(name)]
    files = "".join(f"`{name}`:\n\n```text\n{text}\n```\n\n" for name, text in _FILES.items())
    script = "\n".join(dict.fromkeys(commands))  # some screens have the same example
    return f"{files}```sh\n{script}\n```\n"
