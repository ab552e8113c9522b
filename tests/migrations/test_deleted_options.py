"""Stored configs that name a deleted option, value or block version get today's form."""

import pytest
import yaml

from tokenmill.config.values import build, plain
from tokenmill.data.decontaminate_jobs import NgramIndexConfig
from tokenmill.data.extract import ExtractConfig
from tokenmill.data.filters.consent import RobotsTxtConfig
from tokenmill.data.filters.pii import PiiConfig
from tokenmill.data.filters.secrets import SecretsConfig
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.migrations.options import upgrade_options
from tokenmill.migrations.records import upgrade_definition
from tokenmill.migrations.written_options import upgrade_overrides, upgrade_recipe_text
from tokenmill.run_folder.files.checkpoint_index import state_of
from tokenmill.training.parallel_config import ParallelConfig


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"shard_optimizer": True}, ParallelConfig()),
        ({"shard_optimizer": False}, ParallelConfig(sharding="none")),
        ({"isolation": "best"}, SandboxConfig()),
        ({}, PiiConfig(version=1)),
        ({"version": 3}, PiiConfig(version=4)),
        ({}, SecretsConfig()),
        ({"version": 2}, SecretsConfig()),
        ({}, ExtractConfig(extractor="fast")),
        ({}, RobotsTxtConfig()),
        ({"split_by_script": True, "document_languages": ["zh"]}, NgramIndexConfig(ngram_words=12)),
        ({"licence_version": 2}, ReaderConfig(format="code")),
    ],
)
def test_stored_section_is_converted_wherever_it_is_nested(stored, expected):
    section = {key: value for key, value in plain(expected).items() if key not in ("version", "sharding")}
    job = upgrade_definition({"entry": "mine.run", "config": {"parts": [section | stored]}})
    assert job["config"] == {"parts": [plain(expected)]}
    assert build(type(expected), job["config"]["parts"][0], "job") == expected
    assert upgrade_definition(job) == job


def test_config_in_a_checkpoint_is_converted():
    config = {"parallel": {"context_order": "zigzag", "shard_optimizer": False}}
    state = state_of({"step": 1, "consumed_tokens": 8, "model": {}, "extra": {"config": config}})
    assert state.extra["config"] == {"parallel": {"context_order": "zigzag", "sharding": "none"}}


def test_custom_options_with_the_same_names_are_left_alone():
    config = {"shard_optimizer": False, "isolation": "best", "step": {"kind": "extract", "version": 1}}
    assert upgrade_options(config) == config


def test_saved_command_gets_the_options_that_replace_deleted_ones():
    text = "blocks: [{kind: pii, version: 3}, {kind: pii, version: 1}]\nbenchmarks: {isolation: best}"
    assert yaml.safe_load(upgrade_recipe_text(text, "a.yaml")) == {
        "blocks": [{"kind": "pii"}, {"kind": "pii", "version": 1}],
        "benchmarks": {"isolation": "confined"},
    }
    assert upgrade_recipe_text("version: 1  # mine", "a.yaml") == "version: 1  # mine"
    overrides = ["a.parallel.shard_optimizer=true", "a.blocks.secrets.version=2", "a.seed=1_000"]
    overrides.append("jobs.items.config.document_languages=[zh]")
    assert upgrade_overrides(overrides) == ("a.seed=1_000",)
