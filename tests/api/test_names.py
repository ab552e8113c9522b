"""The public names of ``tokenmill`` load lazily, have types, and take the options of their commands."""

import ast
import dataclasses
import subprocess
import sys
from pathlib import Path

import pytest

import tokenmill
from tokenmill.api.driving import RunMode
from tokenmill.api.evaluating import EvaluateKeywords
from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.api.model import LoadKeywords, TextKeywords
from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.running import RunKeywords
from tokenmill.base.installer import extra_hint

PROGRAM = """
import sys
before, standard = set(sys.modules), sys.stdlib_module_names
import tokenmill
print(*sorted(name for name in sys.modules.keys() - before if name.split(".")[0] not in standard))
print(*sorted({"asyncio", "dataclasses", "inspect", "json", "logging"} & set(sys.modules) - before))
sys.modules["torch"] = None
tokenmill.run, tokenmill.plan, tokenmill.open_run, tokenmill.read_documents, tokenmill.evaluate
try:
    tokenmill.load_model
except tokenmill.TokenmillError as error:
    print(type(error).__name__, error.fix)
"""


def test_importing_tokenmill_is_lazy_and_only_loading_a_model_needs_torch():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    expected = ["tokenmill", "", f"MissingExtraError {extra_hint('train')}"]
    assert done.stdout.splitlines() == expected, done.stderr


def test_type_stub_declares_the_same_public_objects_as_the_package():
    stub = Path(tokenmill.__file__).with_suffix(".pyi").read_text()
    declared = {}
    exec(stub, declared)
    assert declared["__all__"] == tokenmill.__all__
    assert sum(isinstance(node, ast.ImportFrom) and len(node.names) for node in ast.parse(stub).body) == 18
    for name in [*tokenmill.__all__, "map", "submitit", "AutoExecutor"]:
        assert getattr(tokenmill, name) is declared[name]
        assert name in dir(tokenmill)
    assert not hasattr(tokenmill, "nothing")


@pytest.mark.parametrize(
    ("keywords", "classes", "others"),
    [
        (RunKeywords, (RunMode, PlacementOptions, NotifyOptions), {"dry_run"}),
        (
            EvaluateKeywords,
            (BenchmarkOptions, EvaluationRunOptions, PlacementOptions, NotifyOptions),
            {"dry_run", "suite", "overrides"},
        ),
        (LoadKeywords, (ModelLoadOptions,), set()),
        (TextKeywords, (TextOptions,), set()),
    ],
)
def test_every_cli_flag_is_a_keyword_argument_of_the_python_api(keywords, classes, others):
    flags = {item.name for cls in classes for item in dataclasses.fields(cls)}
    if PlacementOptions in classes:
        flags.add("trust_run")  # cli.command adds it
    assert set(keywords.__annotations__) == flags - others
