"""Jobs of shipped recipes keep their identities, so that runs of earlier releases can be resumed."""

import dataclasses
import json
from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.executors.references.finder import HOME
from tokenmill.recipes.job_defaults import file_of_edition
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.record.fields import EDITION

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


def identities(name, run_url, settings=(), edition=EDITION):
    has_budget = "\nbudget:" in Path(recipes.find_recipe(name)).read_text()
    overrides = ["budget.cpus=2"] if has_budget else []  # the default is this machine's number of cores
    values = yaml_values.load_yaml(file_of_edition(recipes.find_recipe(name), edition))
    if name != "web" and "language_model" in values.mapping.get("inputs", ()):
        # The released recipe required it, so its identities have a placeholder where a run has the path.
        overrides.append("inputs.language_model=null")
    recipe = recipes.recipe_of_values(values, [*overrides, *settings], need_inputs=False, edition=edition)
    jobs = tuple(dataclasses.replace(job, config=portable(job.config)) for job in recipe.jobs)
    recipe = dataclasses.replace(recipe, jobs=jobs, inputs=portable(dict(recipe.inputs)))
    return {job: node.identity[:16] for job, node in lay_out(recipe, run_url).items()}


@pytest.mark.parametrize("name", NAMES)
def test_job_identities_of_shipped_recipe_match_golden_file(name, tmp_path):
    found = identities(name, str(tmp_path))
    advice = (
        "if a released recipe was changed on purpose, keep its last file in configs/recipes/earlier; "
        f"then, as for a new recipe, put this into {GOLDEN}: {json.dumps(found)}"
    )
    assert found == json.loads(GOLDEN.read_text()).get(name), advice


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("edition", "name", "released"),
    [
        pytest.param(edition, name, jobs, id=f"{edition}-{name}")
        for edition in range(1, EDITION)
        for name, jobs in json.loads(GOLDEN.with_stem(f"identities-edition-{edition}").read_text()).items()
    ],
)
def test_earlier_recipe_edition_keeps_its_released_job_identities(edition, name, released, tmp_path):
    advice = f"keep the released file as configs/recipes/earlier/{edition}/{name}.yaml"
    assert identities(name, str(tmp_path), edition=edition) == released, advice


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("hours", "gpus", "hardware", "identity"),
    [(4, 8, "h100", "530ea6e0c4fcf297"), (300, 64, "a100", "ef7b0e8294c6c2a0")],
)
def test_recipe_sized_by_gpu_budget_keeps_its_released_job_identity(
    hours, gpus, hardware, identity, tmp_path
):
    """Jobs are sized from the estimated speed, so a better speed estimate must not change them."""
    budget = {"hours": hours, "gpus": gpus, "hardware": hardware, "cpus": 4096}
    settings = [f"budget.{key}={value}" for key, value in budget.items()]
    assert identities("chat-model", str(tmp_path), settings, edition=1)["dpo"] == identity
