"""tokenmill fields: the options of a recipe."""

import json
import typing

import pytest
from typer.testing import CliRunner, Result

from tokenmill.cli import app
from tokenmill.data.pipeline import BlockConfig


def invoke(*words: str) -> Result:
    return CliRunner().invoke(app, ["fields", *words])


def test_all_blocks_are_listed_with_what_they_do() -> None:
    blocks = json.loads(invoke("--json").stdout)
    assert len(blocks) == len(typing.get_args(BlockConfig))
    assert {"language", "regex", "lambda"} < blocks.keys()
    assert all(len(sentence) > 10 for sentence in blocks.values())
    assert invoke("--quiet").stdout.split() == sorted(blocks)
    assert "regex " in invoke().stdout


def test_fields_of_a_block() -> None:
    found = {one["name"]: one for one in json.loads(invoke("regex", "--json").stdout)}
    assert list(found) == ["pattern", "target", "drop", "min_matches", "reason"]
    assert found["pattern"]["default"] == ""
    assert found["min_matches"] == {
        "name": "min_matches",
        "type": "int",
        "default": "1",
        "meaning": "Number of non-overlapping matches needed to count as found.",
    }
    reported = invoke("regex").stdout
    assert "pattern: str, must be given" in reported
    assert "drop: Literal['found', 'not_found'] = 'found'\n      Search result that drops" in reported


@pytest.mark.parametrize(
    "kind", [cls.__dataclass_fields__["kind"].default for cls in typing.get_args(BlockConfig)]
)
def test_every_field_of_every_block_says_what_it_means(kind: str) -> None:
    found = json.loads(invoke(kind, "--json").stdout)
    assert [one["name"] for one in found if not one["meaning"]] == []


def test_fields_of_an_entry_with_those_of_a_dataclass_in_it() -> None:
    names = invoke("tokenmill.data.pipeline.run", "--quiet").stdout.split()
    assert {"reader.text_key", "writer.rejected_port", "blocks"} <= {*names}
    assert "reader" not in names
    assert (
        "inputs, by default: one of any name\n  ports: documents, rejected\n"
        in invoke("tokenmill.data.pipeline.run").stdout
    )
    together = invoke("tokenmill.data.dedup.minhash.run_together").stdout
    assert "one of any name\n  and if given: index\n  ports: clusters, leaving\n" in together
    assert (
        "ports" not in invoke("tokenmill.data.dataset_folder.run_folder").stdout
    )  # the folder has no default


def test_inherited_fields_are_shown_with_their_last_default() -> None:
    found = json.loads(invoke("tokenmill.alignment.preferences.dpo.run", "--json").stdout)
    by_name = {one["name"]: one for one in found}
    assert len(by_name) == len(found)
    assert {"dtype", "lora", "beta"} <= by_name.keys()
    assert "base_learning_rate" not in by_name
    assert by_name["learning_rate"]["default"] == "'auto'"
    assert "1e-6" in by_name["learning_rate"]["meaning"]


def test_a_name_that_is_none_is_refused() -> None:
    assert "did you mean 'regex'?" in invoke("regexx").stderr
    assert "no function 'rum'" in invoke("tokenmill.data.pipeline.rum").stderr
    assert invoke("regexx").exit_code == 1


def test_a_deprecated_entry_and_field_name_their_successors() -> None:
    entry = "tokenmill.alignment.preferences.dpo.run"
    assert f"\n  Deprecated: use {entry}.\n" in invoke("tokenmill.alignment.dpo.run").stdout
    assert "Deprecated: use tokenmill" not in invoke(entry).stdout
    meanings = {one["name"]: one["meaning"] for one in json.loads(invoke(entry, "--json").stdout)}
    assert "Deprecated: use ``sharding: none``" in meanings["parallel.shard_optimizer"]
