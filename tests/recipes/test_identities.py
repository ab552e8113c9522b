"""The jobs of the shipped recipes do not change by accident."""

import dataclasses
import json
from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.executors.references.finder import HOME
from tokenmill.run_folder.graph import lay_out

GOLDEN = Path(__file__).parent / "golden" / "identities.json"
NAMES = sorted(path.stem for path in (Path(__file__).parents[2] / "configs" / "recipes").glob("*.yaml"))


def portable(value):
    """Return a value without the path of this checkout, which would be a part of the identity."""
    if isinstance(value, str):
        return value.replace(str(HOME), "/tokenmill")
    if isinstance(value, dict):
        return {key: portable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(portable, value))
    return value


def identities(name, run_url):
    has_budget = "\nbudget:" in Path(recipes.find_recipe(name)).read_text()
    overrides = ["budget.cpus=2"] if has_budget else []  # the default is this machine's number of cores
    values = yaml_values.load_yaml(recipes.find_recipe(name))
    if name != "web" and "language_model" in values.mapping.get("inputs", ()):
        # The golden identities have a placeholder for this input, where a run has the model's path.
        overrides.append("inputs.language_model=null")
    recipe = recipes.recipe_of_values(values, overrides, need_inputs=False)
    jobs = tuple(dataclasses.replace(job, config=portable(job.config)) for job in recipe.jobs)
    recipe = dataclasses.replace(recipe, jobs=jobs, inputs=portable(dict(recipe.inputs)))
    return {job: node.identity[:16] for job, node in lay_out(recipe, run_url).items()}


@pytest.mark.parametrize("name", NAMES)
def test_job_identities_of_shipped_recipe_match_golden_file(name, tmp_path):
    found = identities(name, str(tmp_path))
    advice = f"if the recipe is new or was changed on purpose, put this into {GOLDEN}: {json.dumps(found)}"
    assert found == json.loads(GOLDEN.read_text()).get(name), advice
