"""tokenmill's commands for tools.compare.lifecycle, each in a fork, so that torch is imported once."""

import gc
import importlib
import multiprocessing
import os
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import yaml
from tools.compare.lifecycle.judges import LATE, REFUSED, TRACEBACK, VerdictError

from tokenmill import cli

_TIMEOUT_SECONDS = 300
_SHARED_MODULES = (
    "torch._dynamo",  # optimizers import it
    "gguf",
    "jinja2.sandbox",
    "tokenmill.alignment.preferences.dpo",
    "tokenmill.alignment.preferences.reference",
    "tokenmill.alignment.planning.checks",
    "tokenmill.alignment.sft",
    "tokenmill.cli.export",
    "tokenmill.cli.plan",
    "tokenmill.cli.run",
    "tokenmill.data.tokenize",
    "tokenmill.inference.loading",
    "tokenmill.inference.quantization.gptq",
    "tokenmill.training.checkpointing.pretrained",
    "tokenmill.training.continued",
    "tokenmill.training.training_loop",
)
_UNEXPECTED = re.compile(
    r"Traceback|this is unexpected|\b(Runtime|Key|Value|Type|Index|Attribute|Assertion)Error"
)


def import_shared_modules() -> None:
    """Import once what most commands need."""
    for name in _SHARED_MODULES:
        importlib.import_module(name)
    gc.freeze()  # else the collections of every fork would copy all pages


def _work(words: Sequence[str], variables: Mapping[str, str], output: int) -> None:
    for descriptor in (1, 2):
        os.dup2(output, descriptor)
    sys.stdout = sys.stderr = os.fdopen(1, "w", buffering=1)
    os.environ.update(variables)
    sys.argv = ["tokenmill", *words]
    cli.main()


def call(*words: str | Path, num_ranks: int = 1, failure: str = LATE) -> str:
    """Return the output of a command, which several ranks run as they do under torchrun.

    Raises:
        VerdictError: ``failure`` if it ends with a message of tokenmill's, else a traceback.
    """
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryFile("a+", errors="replace") as output:
        processes = []
        for rank in range(num_ranks):
            place = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(num_ranks)}
            arguments = (list(map(str, words)), place if num_ranks > 1 else {}, output.fileno())
            processes.append(context.Process(target=_work, args=arguments))
            processes[-1].start()
        for process in processes:
            process.join(_TIMEOUT_SECONDS)
            process.kill()
            process.join()
        output.seek(0)
        text = output.read()
    codes = [process.exitcode or 0 for process in processes]
    if any(codes):
        raise judge_failure(codes, text, failure)
    return text


def judge_failure(codes: Sequence[int], text: str, failure: str) -> VerdictError:
    """Return the verdict ``failure`` for a message of tokenmill's, else that of a traceback."""
    message = " ".join(text[max(0, text.find("error: ")) :].split())[:800]
    is_clear = min(codes) >= 0 and not _UNEXPECTED.search(text)
    return VerdictError(failure if is_clear else TRACEBACK, message or f"exit codes {codes}")


def _recipe_words(recipe: str | Path, folder: Path, values: Mapping[str, object]) -> list[str | Path]:
    words: list[str | Path] = [recipe, "--run-dir", folder]
    for key, value in values.items():
        is_text = isinstance(value, (str, Path))
        text = value if is_text else yaml.safe_dump(value, default_flow_style=True, width=sys.maxsize)
        words += ["--set", f"{key}={text}".removesuffix("...\n").strip()]
    return words


def plan(recipe: str | Path, folder: Path, values: Mapping[str, object]) -> None:
    """Plan a recipe with some values set.

    Raises:
        VerdictError: the plan is refused, which is late if the message has no fix.
    """
    try:
        call("plan", *_recipe_words(recipe, folder, values), failure=REFUSED)
    except VerdictError as error:
        if error.verdict == REFUSED and " fix: " not in error.detail:
            raise VerdictError(TRACEBACK, f"a refusal without a fix: {error.detail}") from error
        raise


def run(recipe: str | Path, folder: Path, values: Mapping[str, object], num_ranks: int = 1) -> Path:
    """Run a recipe with some values set, and return its folder.

    Raises:
        VerdictError: it fails; the refusal is late unless the plan is refused too.
    """
    executor = "local" if num_ranks == 1 else "torchrun"
    try:
        call("run", *_recipe_words(recipe, folder, values), "--executor", executor, num_ranks=num_ranks)
    except VerdictError as error:
        if error.verdict == LATE and not any(folder.glob("jobs/*/logs/*")):
            plan(recipe, folder, values)
        raise
    return folder
