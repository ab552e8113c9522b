"""An evaluation that was interrupted by an upgrade is still one evaluation."""

import pytest

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.evaluation.headers import dump_journal_key, merge_headers

OLD = {"code_version": "0.1.0", "config": {"writing": {}}, "model": {"step": 4}, "metrics": {"a": "raw"}}
NEW = OLD | {
    "code_version": "0.5.0",
    "config": {"as_chat": False, "writing": {"as_chat": False}},
    "device": "cpu",
    "metrics": {"a": "raw", "b": "raw"},
}


def test_shards_of_two_releases_are_merged_and_both_are_named():
    merged = merge_headers({"0": OLD, "1": NEW}, "details")
    assert merged == OLD | {"code_version": "0.1.0, 0.5.0", "device": "cpu", "metrics": NEW["metrics"]}


@pytest.mark.parametrize(
    "change",
    [{"model": {"step": 5}}, {"metrics": {"a": "other"}}, {"config": {"as_chat": True, "writing": {}}}],
)
def test_other_settings_are_refused(change):
    with pytest.raises(IdentityError, match="different evaluations"):
        merge_headers({"0": OLD, "1": NEW | change}, "details")


def test_the_journal_of_an_earlier_release_is_reused():
    assert dump_journal_key(OLD | {"code_version": "0.5.0"}) == storage.dump_json(OLD)
