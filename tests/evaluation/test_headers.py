"""Tests that an evaluation can be continued and merged after tokenmill is upgraded."""

import hashlib
from types import SimpleNamespace

import pytest

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.headers import dump_journal_key, merge_headers
from tokenmill.evaluation.shard_header import make_header, make_journal_key

OLD = {"code_version": "0.1.0", "config": {"writing": {}}, "model": {"step": 4}, "metrics": {"a": "raw"}}
NEW = OLD | {
    "code_version": "0.5.0",
    "config": {"as_chat": False, "writing": {"as_chat": False}},
    "device": "cpu",
    "metrics": {"a": "raw", "b": "raw"},
}


def test_evaluation_shards_from_two_releases_merge_and_list_both_versions():
    merged = merge_headers({"0": OLD, "1": NEW}, "details")
    assert merged == OLD | {"code_version": "0.1.0, 0.5.0", "device": "cpu", "metrics": NEW["metrics"]}


@pytest.mark.parametrize(
    "change",
    [{"model": {"step": 5}}, {"metrics": {"a": "other"}}, {"config": {"as_chat": True, "writing": {}}}],
)
def test_evaluation_shards_with_different_settings_cannot_be_merged(change):
    with pytest.raises(IdentityError, match="different evaluations"):
        merge_headers({"0": OLD, "1": NEW | change}, "details")


def test_system_texts_of_shards_are_joined_although_an_older_shard_has_none():
    headers = {text: NEW | {"system_texts": {"a": [text]}} for text in ("y", "x")}
    assert merge_headers({"0": OLD, **headers}, "details")["system_texts"] == {"a": ["x", "y"]}


def test_evaluation_journal_key_stays_the_same_after_an_upgrade():
    assert dump_journal_key(OLD | {"code_version": "0.5.0"}) == storage.dump_json(OLD)


def test_default_journal_key_is_the_one_that_release_0_8_has_stored():
    backend = SimpleNamespace(engine=None, model={}, tokenizer_info={})
    suite = SimpleNamespace(groups={})
    tasks = SimpleNamespace(sources={}, suite=suite, benchmarks=[], conversation_metrics={})
    key = make_journal_key(make_header(EvaluateConfig(), backend, tasks))
    assert hashlib.sha256(key).hexdigest().startswith("228272fefc9cb1ed")
