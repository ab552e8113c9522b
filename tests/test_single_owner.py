"""Text that many modules pass on is taken apart by only one of them."""

import re
from pathlib import Path

import tokenmill
from tokenmill.errors import FixScope, InputError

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


def test_only_errors_fills_the_placeholders_of_fixes() -> None:
    assert find_modules(r"(fill|replace)\([^,)]*(jobs\.JOB|blocks\.N)") == {"errors.py"}


def test_each_caller_adds_its_part_of_a_key_and_the_innermost_wins() -> None:
    error = InputError("no list", got="jobs.JOB.txt", fix="--set jobs.JOB.config.blocks.N.path=FILE")
    for scope in (FixScope(block=0), FixScope(block=1), FixScope(section="inner"), FixScope(job="clean")):
        error.scope_fix(scope)
    assert error.fix == "--set jobs.clean.config.inner.blocks.0.path=FILE"
    assert str(error) == f"no list\n  got: jobs.JOB.txt\n  fix: {error.fix}"
