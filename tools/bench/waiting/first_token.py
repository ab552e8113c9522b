"""Rows of ``tools.bench.waiting``: the seconds from the start of a program to its first token."""

import importlib.util
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from tools.lib.program import TOKENMILL, Row, new_row

PROMPT = "The capital of France is"
NUM_TOKENS = 8
_TRANSFORMERS = """
import sys
from transformers import AutoModelForCausalLM, AutoTokenizer
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
model = AutoModelForCausalLM.from_pretrained(sys.argv[1])
ids = model.generate(**tokenizer(sys.argv[2], return_tensors="pt"), max_new_tokens=1, do_sample=False)
print(tokenizer.decode(ids[0, -1:]), flush=True)
"""


class Start(NamedTuple):
    """The seconds until a program's first output, and all that it printed."""

    seconds: float
    text: bytes


def rows(work: Path, model: Path, rounds: int, llama_cpp: Path | None) -> list[Row]:
    """Return the rows for a Hugging Face folder and its file in Q4_0; each side's best round counts."""
    work.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=work) as folder:
        variables = _make_variables(Path(folder))
        file = Path(folder, "q4_0.gguf")
        _start([TOKENMILL, "export", model, file, "--quantization", "q4_0"], variables)
        time.sleep(2)  # a file that has only just changed is not cached
        sides = _list_commands(model, file, llama_cpp)
        first = {name: _start(command, variables) for name, command in sides.items()}
        later = [{name: _start(command, variables) for name, command in sides.items()} for _ in range(rounds)]
    best = {name: min(each[name].seconds for each in later) for name in sides}

    def compare(label: str, ours: str, peer: str, **fields: Any) -> Row:
        ratio = best[ours] / best[peer]
        row = new_row(label, best[ours], "s", 2, peer=round(best[peer], 2), ratio=ratio, **fields)
        is_same = bool(first[ours].text.strip()) and all(
            each[ours].text == first[ours].text for each in later
        )
        details = {"same_text": is_same, "first_start_seconds": round(first[ours].seconds, 2)}
        return (
            row
            | details
            | {"ratio": round(ratio, 2), "ok": row["ok"] and is_same, "depends_on_load": is_same}
        )

    label = "first token from a GGUF file at its second start"
    found = [compare(f"{label}, over import torch", "file", "torch", at_most=1.6, aim=0.5)]
    if "transformers" in sides:
        found.append(compare("first token from a folder, over transformers", "folder", "transformers"))
    if llama_cpp:
        found.append(compare(f"{label}, over llama.cpp", "file", "llama.cpp"))
    return found


def _make_variables(folder: Path) -> dict[str, str]:
    """Return an environment with an empty cache, in which Python keeps bytecode as it does for users."""
    dropped = ("PYTHONDONTWRITEBYTECODE", "TOKENMILL_MODEL_CACHE_SIZE")
    kept = {name: value for name, value in os.environ.items() if name not in dropped}
    return kept | {"XDG_CACHE_HOME": str(folder / "cache"), "HF_HUB_OFFLINE": "1"}


def _list_commands(model: Path, file: Path, llama_cpp: Path | None) -> dict[str, list[Any]]:
    options = [PROMPT, "--max-new-tokens", NUM_TOKENS, "--device", "cpu"]
    sides: dict[str, list[Any]] = {
        "file": [TOKENMILL, "generate", file, *options],
        "torch": [sys.executable, "-c", "import torch; print(flush=True)"],
    }
    if importlib.util.find_spec("transformers"):
        sides["folder"] = [TOKENMILL, "generate", model, *options]
        sides["transformers"] = [sys.executable, "-c", _TRANSFORMERS, model, PROMPT]
    if llama_cpp:
        plain = ["--temp", 0, "-no-cnv", "--no-display-prompt", "--no-warmup"]
        sides["llama.cpp"] = [
            llama_cpp / "llama-completion",
            "-m",
            file,
            "-p",
            PROMPT,
            "-n",
            NUM_TOKENS,
            *plain,
        ]
    return sides


def _start(command: list[Any], variables: dict[str, str]) -> Start:
    with tempfile.TemporaryFile() as errors:
        began = time.perf_counter()
        streams: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": errors}
        with subprocess.Popen(list(map(str, command)), env=variables, **streams) as process:
            assert process.stdout is not None
            text = process.stdout.read(1)
            seconds = time.perf_counter() - began
            text += process.stdout.read()
        if process.returncode:
            errors.seek(0)
            raise RuntimeError(f"{command[0]} failed: {errors.read()[-1000:].decode(errors='replace')}")
    return Start(seconds, text)
