"""A run with ``--earlier`` does not silently drop the filters of the run that it continues."""

import json
import shlex

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.errors import ConfigError

pytestmark = pytest.mark.not_quick


def load_with_each_fix(recipe, overrides):
    """Return the recipe as the refusal's two fixes load it: with the earlier filters, and without."""
    with pytest.raises(ConfigError, match="filters that this command does not repeat") as caught:
        recipes.load_recipe(recipe, overrides)
    fixes = [shlex.split(fix)[-1] for fix in caught.value.fix.split(";")]
    return [recipes.load_recipe(recipe, [*overrides, fix]) for fix in fixes]


def test_condition_of_the_earlier_run_must_be_repeated_or_turned_off(tmp_path):
    for name in ("first", "second"):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"text": f"The {name} month.", "score": 4}))
    first = [f"inputs.documents={tmp_path}/first.jsonl", "jobs.where.config.blocks.where.condition=score > 3"]
    tokenmill.run("documents", tmp_path / "run", first, executor="local")
    second = [f"inputs.documents={tmp_path}/second.jsonl", f"inputs.earlier={tmp_path}/run"]
    loaded = load_with_each_fix("documents", second)
    assert [any(job.name == "where" for job in recipe.jobs) for recipe in loaded] == [True, False]


def test_fixes_name_the_flags_threshold_and_filter(tmp_path):
    for name in ("first", "second"):
        (tmp_path / f"{name}.jsonl").write_text(json.dumps({"text": f"The {name} month."}))
    (tmp_path / "monthly_rule.py").write_text("def judge(document):\n    return True\n")
    function = f"{tmp_path}/monthly_rule.py:judge"
    first = {"data": f"{tmp_path}/first.jsonl", "threshold": 0.8, "filter": function}
    tokenmill.run("documents", tmp_path / "run", executor="local", **first)
    second = [f"inputs.documents={tmp_path}/second.jsonl", f"inputs.earlier={tmp_path}/run"]
    with pytest.raises(ConfigError) as caught:
        recipes.load_recipe("documents", second)
    assert (caught.value.got, caught.value.fix) == ("the default threshold", "--threshold 0.8")
    with pytest.raises(ConfigError) as caught:
        recipes.load_recipe("documents", [*second, "jobs.clusters.config.threshold=0.8"])
    assert f"add --filter {function};" in caught.value.fix


@pytest.mark.slow
def test_blocklists_of_the_earlier_run_must_be_repeated_or_turned_off(tmp_path):
    (tmp_path / "banned.txt").write_text("banned.test\n")
    (tmp_path / "second.jsonl").write_text(json.dumps({"text": "The second month."}))
    first = ["inputs.crawl=sample://pages", f"inputs.url_lists={tmp_path}/banned.txt", "vocab_size=300"]
    tokenmill.run("web", tmp_path / "run", first, executor="local")
    second = [f"inputs.crawl={tmp_path}/second.jsonl", f"inputs.earlier={tmp_path}/run"]
    loaded = load_with_each_fix("web", second)
    assert ["banned.txt" in recipe.inputs["url_lists"][0] for recipe in loaded] == [True, False]
