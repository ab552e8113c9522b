"""Text that many modules pass on is taken apart by only one of them."""

import re
from pathlib import Path

import tokenmill

SOURCE = Path(tokenmill.__file__).parent


def find_modules(pattern: str) -> set[str]:
    paths = [path for path in SOURCE.rglob("*.py") if re.search(pattern, path.read_text("utf-8"))]
    return {path.relative_to(SOURCE).as_posix() for path in paths}


def test_only_config_parses_overrides() -> None:
    splitters = find_modules(r'(split|partition|find|index)\("\+?="') & find_modules("[Oo]verride")
    other_syntax = {
        "api/evaluation_run.py",  # NAME=MODEL
        "editing/completion.py",  # a word that is half typed
        "inference/vllm_config.py",  # the arguments of vLLM
        "recipes/sweep/section.py",  # --sweep KEY=A,B
    }
    assert splitters - other_syntax == {"config.py"}
