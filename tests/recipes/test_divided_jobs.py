"""Overrides for the whole Bloom filters of edition 4 work with the divided ones."""

import pytest

from tokenmill import recipes
from tokenmill.recipes.loading import load_edition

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
def test_earlier_filters_reach_the_merge(recipe, first, merge, second):
    earlier = (f"jobs.{second}.inputs.earlier=crawl", f"jobs.{second}.config.earlier=earlier")
    jobs = load(recipe, *earlier)
    assert (jobs[merge].config["earlier_input"], jobs[merge].inputs["earlier"]) == ("earlier", "crawl")


@FILTERS
def test_the_sharding_of_either_pass_is_that_of_both(recipe, first, merge, second):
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
def test_what_fits_no_sparse_filter_gets_the_jobs_of_edition_4(settings):
    overrides = [f"jobs.{each}" for each in settings.split("; ")]
    earlier = load_edition(recipes.find_recipe("dclm"), overrides, 4, need_inputs=False)
    assert tuple(load("dclm", *overrides).values()) == earlier.jobs


def test_the_short_key_earlier_fits_one_option():
    assert load("dclm", "dedup.inputs.earlier=crawl", "earlier=earlier")["bits"].inputs["earlier"] == "crawl"


def test_a_default_that_is_spelled_out_keeps_the_divided_filter():
    assert "bits" in load("dclm", "jobs.dedup.config.reader.input=documents")


def test_two_shardings_of_a_filter_that_stays_divided_get_a_warning(caplog):
    sizes = ("jobs.ngrams.sharding.target_bytes=1000", "jobs.dedup.sharding.target_bytes=2000")
    load("dclm", *sizes, "jobs.bits.resources.cpus=2")
    assert "give both the same sharding" in caplog.text
