"""Entry functions declare their inputs and outputs, so a wrong name in a recipe is refused early."""

import importlib
import inspect
import re
from pathlib import Path

import pytest
import yaml

from tokenmill import recipes
from tokenmill.config.values import load_entry
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EndpointConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports_of

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src"
HALLS = ("data", "tokens", "training", "evaluation", "inference", "alignment")
ENTRY = re.compile(r"^def (run\w*)\(config: \w+, task: Task\) -> None:", re.MULTILINE)
ENTRIES = [
    ".".join((*path.relative_to(SOURCE).with_suffix("").parts, name))
    for hall in HALLS
    for path in sorted((SOURCE / "tokenmill" / hall).rglob("*.py"))
    for name in ENTRY.findall(path.read_text())
]
NEEDED = {
    "alignment.comparison.run": {"models": {"a": ("first",)}},
    "alignment.reinforcement.rollouts.run": {"trainer": "policy", "definition": {}},
    "tokens.megatron.run_import": {"vocab_size": 9, "end_id": 0, "tokenizer_sha256": ""},
    "data.concatenate.run": {"inputs": ("a", "b")},
    "data.dataset_folder.run_folder": {"folder": "x"},
    "data.fetch.run": {"folder": "x"},
    "evaluation.selection.job.run": {"judge": "number"},
    "inference.writing.run": {"prompts": ("a",)},
    "training.sweep.run": {"lines": {"a": ("first",)}},
    "evaluation.analysis.compare.run": {"variants": {"a": ("first",), "b": ("second",)}},
    "evaluation.clean.scores.run": {"results": {"a": ("first",)}},
    "evaluation.following.run": {"models": ("run",)},
    "evaluation.stored_answers.run": {"column": "answer"},
    "evaluation.analysis.publish.run": {"folder": "x"},
    "evaluation.analysis.weights.run": {"formats": {}},
    "evaluation.analysis.voting.run": {
        "endpoint": EndpointConfig(base_url="http://localhost/v1", model="judge")
    },
}
"""Values of configs that have no default."""


@pytest.mark.parametrize("entry", ENTRIES)
def test_every_entry_function_declares_its_input_and_output_ports(entry):
    function, cls = load_entry(entry)
    found = ports_of(function, cls(**NEEDED.get(entry.removeprefix("tokenmill."), {})))
    assert found is not None, f"{entry} has no @ports"
    # These work from a budget, from generated tasks, from downloaded benchmarks, and from another run.
    from_config_alone = ("sizing.run_vocabulary", "mixture.tasks.run", "clean.items.run", "following.run")
    assert bool(found.needs) != entry.endswith(from_config_alone)
    assert any(found.gives)
    written = re.findall(r"""task\.output\(f?"(\w+)/""", inspect.getsource(inspect.unwrap(function)))
    assert set(written) <= set(found.gives)
    read = re.findall(r"""task\.inputs\("(\w+)"\)""", inspect.getsource(inspect.unwrap(function)))
    assert set(read) <= {*found.needs, *found.takes}


def test_entry_function_discovery_finds_more_than_40_entries():
    assert len(ENTRIES) > 40
    assert inspect.signature(Task).parameters
    assert importlib.import_module("tokenmill.data.pipeline").run.ports


RECIPE = {
    "name": "small",
    "inputs": {"crawl": None, "lists": []},
    "jobs": {
        "read": {
            "entry": "tokenmill.data.pipeline.run",
            "inputs": {"source": "crawl", "words": "lists"},
            "config": {
                "reader": {"input": "source"},
                "blocks": [{"kind": "gopher_quality"}, {"kind": "toxic_words", "list_path": "input:words"}],
            },
        },
        "hashes": {
            "entry": "tokenmill.data.dedup.minhash.run_signatures",
            "inputs": {"documents": "read.documents"},
            "after": ["read"],
        },
    },
}


@pytest.fixture
def load(tmp_path):
    path, crawl = tmp_path / "small.yaml", tmp_path / "a.jsonl"
    path.write_text(yaml.safe_dump(RECIPE, sort_keys=False))
    crawl.write_text('{"text": "a"}\n')
    return lambda *changes: recipes.load_recipe(str(path), [f"inputs.crawl={crawl}", *changes])


@pytest.mark.parametrize(
    ("change", "where", "message"),
    [
        ("jobs.read.inputs={sorce: crawl, words: lists}", "jobs.read.inputs.sorce", "did you mean 'source'"),
        ("jobs.read.config.reader.input=sourc", "inputs.source", "did you mean 'sourc'"),
        ("jobs.read.config.blocks.1.list_path=input:wrods", "inputs.words", "did you mean 'wrods'"),
        ("jobs.hashes.inputs.documents=read.documnts", "jobs.hashes.inputs.documents", "mean 'documents'"),
        ("jobs.hashes.inputs.documents=raed.documents", "jobs.hashes.inputs.documents", "mean 'read'"),
        ("jobs.hashes.inputs.other=crawl", "jobs.hashes.inputs.other", "does not read the input 'other'"),
        ("jobs.hashes.after=[raed]", "jobs.hashes.after.0", "did you mean 'read'"),
        ("jobs.hashes.sharding.over=documnts", "jobs.hashes.sharding.over", "did you mean 'documents'"),
        ("jobs.read.config.blocks.0.kind=gopher_qualty", "blocks.0.kind", "did you mean 'gopher_quality'"),
        ("jobs.read.config.blocks.0.language=xx", "blocks.0: gopher_quality.language", "unknown language"),
        ("jobs.read.config.blocks.0.language=english", "blocks.0", "such as en or zh"),
        (
            "jobs.read.config.blocks.0={kind: unigram, table_path: /no/t}",
            "blocks.0.table_path",
            "no such file",
        ),
        ("jobs.read.config.blocks.1.list_path=${inputs.words}/x", "blocks.1.list_path", "and nothing else"),
        ("jobs.read.config.blocks.1.list_path=${input.words}", "blocks.1.list_path", "and nothing else"),
    ],
)
def test_wrong_name_in_recipe_is_reported_with_its_location(load, change, where, message):
    with pytest.raises((ConfigError, InputError), match=message) as caught:
        load(change)
    assert where in caught.value.where


def test_recipe_with_correct_names_loads(load):
    assert [job.name for job in load().jobs] == ["read", "hashes"]


def test_misspelt_input_in_recipe_file_is_reported_with_line_number(tmp_path):
    path = tmp_path / "r.yaml"
    path.write_text(
        "name: r\ninputs: {crawl: null}\njobs:\n  read:\n    entry: tokenmill.data.pipeline.run\n"
        "    inputs:\n      a: crawl\n      b: crwl\n"
    )
    with pytest.raises(ConfigError, match="did you mean 'crawl'") as caught:
        recipes.load_recipe(str(path), need_inputs=False)
    assert "line 8" in caught.value.where
