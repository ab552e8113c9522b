"""Text that many modules pass on is taken apart by only one of them."""

import re
from pathlib import Path

import pytest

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
        "backends/slurm/scripts/script.py",  # the arguments of srun
        "cli/map.py",  # --OPTION=VALUE
        "cli/parsing/path_values.py",  # NAME=MODEL
        "cli/parsing/words.py",  # --OPTION=VALUE
        "cli/recipe_flags.py",  # -FLAG=VALUE
        "editing/completion.py",  # a word that is half typed
        "inference/vllm_config.py",  # the arguments of vLLM
        "recipes/flags/translation.py",  # --FLAG=VALUE
        "recipes/sweep/section.py",  # --sweep KEY=A,B
    }
    assert splitters - other_syntax == {"config/yaml_values.py"}


def test_only_the_adapter_tests_for_the_optional_protocols_and_the_manual_lists_them() -> None:
    paths = [*SOURCE.glob("executors/**/*.py"), *SOURCE.glob("backends/**/*.py")]
    names = re.findall(r"@runtime_checkable\nclass (\w+)", "".join(path.read_text("utf-8") for path in paths))
    testers = find_modules(rf"is(instance|subclass)\(\s*.*,[\s\w.(|]*\b({'|'.join(names)})\b")
    assert {each for each in testers if not each.startswith("compat/")} == {"executors/adapter.py"}
    manual = (Path(__file__).parents[1] / "docs/reference/custom-jobs.md").read_text("utf-8")
    assert [name for name in names if f"`{name}`" not in manual] == []


def test_attempts_are_read_as_typed_values() -> None:
    key = r"""((?<! )\[|\.get\()["']"""
    readers = find_modules(rf"""{key}(outcome|own_class|killed_after_seconds)["']""")
    readers |= find_modules(rf"""\b(record|attempt|each){key}(attempt|class|host|launch|pid|started)["']""")
    writers = {
        "executors/attempt.py",
        "run_folder/ledger.py",
        "run_folder/quota/attempts.py",
        "simulation/ledger.py",
        "simulation/tasks.py",
    }
    other_records = {
        "alignment/verdict/summary.py",  # the verdict on a fine-tuning
        "doctor/recipe/results.py",  # the verdict on a first step
        "run_folder/files/commits.py",  # commit records
    }
    outside = {each for each in readers if not each.startswith(("compat/", "run_folder/evidence/"))}
    assert outside - other_records == writers


def test_only_errors_fills_the_placeholders_of_fixes() -> None:
    assert find_modules(r"(fill|replace)\([^,)]*(jobs\.JOB|blocks\.N)") == {"errors.py"}


def test_each_caller_adds_its_part_of_a_key_and_the_innermost_wins() -> None:
    error = InputError("no list", got="jobs.JOB.txt", fix="--set jobs.JOB.config.blocks.N.path=FILE")
    for scope in (FixScope(block=0), FixScope(block=1), FixScope(section="inner"), FixScope(job="clean")):
        error.scope_fix(scope)
    assert error.fix == "--set jobs.clean.config.inner.blocks.0.path=FILE"
    assert str(error) == f"no list\n  got: jobs.JOB.txt\n  fix: {error.fix}"


@pytest.mark.parametrize("name", ["run.json", "job.yaml", "manifest.json"])
def test_the_name_of_a_stored_file_stands_in_one_module(name: str) -> None:
    assert find_modules(f'"{re.escape(name)}"') == {"storage/names.py"}


TEXT = r"(str\((error|cause)\)|[\w.]*(message|\.got|\.error|\.what|\.fix)\b(?![.\[]\W*content))"
SEARCHES_OF_TEXT = [
    rf"""["'] (not )?in {TEXT}""",
    rf"{TEXT}(\.lower\(\))?\.(startswith|endswith)\(",
    r"""\.(got|where|what|message|fix) [!=]= f?["']\w""",
    rf"\.(search|match|fullmatch)\((.*, )?{TEXT}",
]


def test_no_module_decides_by_the_words_of_our_own_messages() -> None:
    """Rewording a message must not change behaviour. Other programs often give us nothing but words."""
    whose_words = {
        "compat/urllib_proxy.py": "Python",
        "alignment/reinforcement/mixture/openenv_adapter.py": "a server of OpenEnv",
        "data/formats/columns.py": "pyarrow",
        "data/formats/csv.py": "Python",
        "data/guard.py": "Python and torch",
        "evaluation/grading/sandbox.py": "the kernel",
        "evaluation/harness/prepare.py": "lm-evaluation-harness and the Hub",
        "backends/slurm/commands/client.py": "SLURM",
        "backends/slurm/executor.py": "SLURM",
        "backends/slurm/policy/stated.py": "SLURM",
        "backends/slurm/supervisor/allocation.py": "SLURM",
        "run_folder/evidence/earlier.py": "released code and custom entries",
        "run_folder/evidence/failures.py": "CUDA",
        "inference/endpoint/faults.py": "a server or a proxy",
        "kernels/checking/failed_passes.py": "CUDA and its libraries",
        "models/huggingface/weight_files.py": "torch",
        "parallel/collectives.py": "NCCL",
        "parallel/gpu_check.py": "CUDA",
    }
    assert find_modules("|".join(SEARCHES_OF_TEXT)) == set(whose_words)


def outside_compat(modules: set[str]) -> set[str]:
    return {name for name in modules if not name.startswith("compat/")}


def test_only_paths_takes_the_paths_of_a_run_apart() -> None:
    by_hand = r"""\(f?["']/jobs["'/]|(\brf?|re\.\w+\()["'].*\bjobs/|\[0-9a-f\]\{+10\}"""
    assert outside_compat(find_modules(by_hand)) == {"run_folder/files/paths.py"}


def test_no_module_takes_the_kind_of_a_job_from_the_name_of_its_entry() -> None:
    entry = r"""(\.entry|\["entry"\]|get\("entry"\))"""
    by_name = rf"""{entry}\)?(\.(starts|ends)with\(| [!=]= [_A-Zf"])|entry\.startswith\("tokenmill"""
    other_questions = {
        "executors/attempt.py": "whether a notebook may have defined it anew",
        "run_folder/jobs/ports.py": "whether the code is tokenmill's",
        "config/values.py": "whose import has failed",
    }
    assert outside_compat(find_modules(by_name)) == set(other_questions)
