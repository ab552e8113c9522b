"""Overrides written for a single Bloom filter also work with the partitioned filter."""

import pytest

from tokenmill import recipes

FILTERS = pytest.mark.parametrize(
    ("recipe", "first", "merge", "second"),
    [
        ("dclm", "ngrams", "bits", "dedup"),
        ("dolma-c4", "contents", "content_bits", "by_content"),
        ("dolma-c4", "last_lines", "line_bits", "documents"),
    ],
)


def load(recipe, *overrides):
    return {job.name: job for job in recipes.load_recipe(recipe, overrides, need_inputs=False).jobs}


@FILTERS
def test_override_for_earlier_bloom_filters_is_forwarded_to_the_merge_job(recipe, first, merge, second):
    earlier = (f"jobs.{second}.inputs.earlier=crawl", f"jobs.{second}.config.earlier=earlier")
    jobs = load(recipe, *earlier)
    assert (jobs[merge].config["earlier_input"], jobs[merge].inputs["earlier"]) == ("earlier", "crawl")


@FILTERS
def test_sharding_override_on_either_bloom_filter_pass_applies_to_both(recipe, first, merge, second):
    for name in (first, second):
        jobs = load(recipe, f"jobs.{name}.sharding.target_bytes=2000")
        assert jobs[first].sharding.target_bytes == jobs[second].sharding.target_bytes == 2000
        assert merge in jobs


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "settings",
    [
        "ngrams.sharding.target_bytes=1000; dedup.sharding.target_bytes=2000",
        "dedup.config.reader.input=documents; dedup.config.reader.text_key=body",
        "dedup.inputs.documents=crawl",
        "dedup.inputs.filters=crawl",
        "ngrams.inputs.counts=crawl; dedup.inputs.counts=crawl",
        "ngrams.config.sparse=false",
        "dedup.config.filters=''; dedup.inputs={documents: filter.documents, counts: count.counts}",
    ],
)
def test_overrides_incompatible_with_sparse_bloom_filters_fall_back_to_a_single_filter(settings):
    overrides = [f"jobs.{each}" for each in settings.split("; ")]
    jobs = load("dclm", *overrides)
    assert "bits" not in jobs
    assert not jobs["ngrams"].config.get("sparse")
    assert "answers" not in jobs["dedup"].inputs
    assert not jobs["dedup"].config.get("answers")


def test_short_override_key_earlier_is_unambiguous_in_the_dclm_recipe():
    assert load("dclm", "dedup.inputs.earlier=crawl", "earlier=earlier")["bits"].inputs["earlier"] == "crawl"


def test_override_equal_to_the_default_keeps_the_partitioned_bloom_filter():
    assert "bits" in load("dclm", "jobs.dedup.config.reader.input=documents")


def test_different_sharding_of_the_two_bloom_filter_passes_logs_a_warning(caplog):
    sizes = ("jobs.ngrams.sharding.target_bytes=1000", "jobs.dedup.sharding.target_bytes=2000")
    load("dclm", *sizes, "jobs.bits.resources.cpus=2")
    assert "give both the same sharding" in caplog.text
