"""A site's key ``hardware`` reaches estimates, budgets and tasks, and a plan says when it assumes a GPU."""

import json
import shlex
import types
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.api.hardware import (
    choose_hardware,
    find_site_hardware,
    refresh_site_hardware,
    with_budget_hardware,
    with_placed_hardware,
    with_run_hardware,
)
from tokenmill.api.placement import PlacementOptions, load_placed_site
from tokenmill.api.saved_command import describe_command, save_command
from tokenmill.cli import app
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.executors.references.named_files import named_files
from tokenmill.operations.site_probe import _hardware_setting
from tokenmill.recipes.loading import read_portable_site
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.hardware import read_hardware
from tokenmill.run_folder.jobs.job import GangPart, Resources

CENTRES = [name for name in named_files("slurm") if not name.startswith(("example", "local_cluster"))]
GPU = Resources(gpus=1)
BUDGET = ["budget.gpus=8", "budget.hours=4"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def plan(line):
    result = CliRunner().invoke(app, ["plan", *shlex.split(line)])
    assert result.exit_code == 0, result.output
    return result


def store_run(name, overrides, recipe, folder):
    nodes = lay_out(recipe, str(folder))
    write_run(recipe, str(folder), nodes)
    save_command(str(folder), describe_command(name, overrides))
    return nodes


@pytest.mark.parametrize("name", CENTRES)
def test_every_centre_names_the_gpus_of_all_its_sections(name):
    site = recipes.load_site(name)
    for section in ("", *site.sections):
        flat = site.for_kind(has_gpus=True, section=section)
        if flat.gpus_per_node:
            found = find_site_hardware(site, Resources(gpus=1, section=section))
            assert not found.is_assumed
            assert found.hardware.devices_per_node == flat.gpus_per_node


@pytest.mark.parametrize(
    ("options", "resources", "name", "is_assumed"),
    [
        ({"site": "nersc"}, GPU, "a100-40gb", False),
        ({"site": "nersc"}, Resources(gpus=1, section="hbm80g"), "a100", False),
        (
            {"site": "nersc"},
            Resources(tasks=1, parts=(GangPart(ranks=1, gpus=1, constraint="gpu&hbm80g"),)),
            "a100",
            False,
        ),
        ({"site": "nersc", "constraint": "hbm80g&gpu"}, GPU, "a100", False),
        ({"site": "nersc", "constraint": "gpu&hbm40g"}, GPU, "a100-40gb", False),
        ({"site": "leonardo", "gpu_type": "a100"}, GPU, "a100-64gb", False),
        ({"site": "lumi", "gpu_type": "mi250"}, GPU, "mi250x", False),
        ({"site": "lumi", "partition": "dev-g"}, GPU, "mi250x", True),
        ({"site": "jean-zay", "partition": "gpu_p5", "constraint": "a100"}, GPU, "a100", False),
        ({"site": "jean-zay", "constraint": "v100-32g"}, GPU, "h100", True),
        ({"site": "example", "gpu_type": "h200"}, GPU, "h200", False),
        ({"site": "example", "constraint": "h200"}, GPU, "h200", False),
        ({"site": "example", "gpu_type": "v100"}, GPU, "h100", True),
        ({"gpu_type": "b200"}, GPU, "b200", False),
    ],
)
def test_hardware_follows_the_partition_gpu_type_and_constraint(options, resources, name, is_assumed):
    found = find_site_hardware(load_placed_site(PlacementOptions(**options)), resources)
    assert (found.hardware.name, found.is_assumed) == (name, is_assumed)


def test_hardware_file_is_relative_to_its_site_and_errors_name_the_site(tmp_path):
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/mine.yaml").write_text("gpu_jobs: {hardware: measured.yaml}")
    with pytest.raises(ConfigError, match=r"site mine, hardware: .*sites/measured\.yaml"):
        find_site_hardware(recipes.load_site("sites/mine.yaml"), GPU)

    # A stored run continues without the file.
    recipe = recipes.load_recipe("llama-1.2b", need_inputs=False)
    assert refresh_site_hardware(recipe, PlacementOptions(site="sites/mine.yaml")) == recipe

    (tmp_path / "sites/measured.yaml").write_text("name: measured")
    assert find_site_hardware(recipes.load_site("sites/mine.yaml"), GPU).hardware.name == "measured"


@pytest.mark.parametrize("section", ["cpu_jobs", "controllers"])
def test_hardware_is_refused_in_sections_without_gpus(tmp_path, section):
    (tmp_path / "mine.yaml").write_text(f"{section}: {{hardware: h100}}")
    with pytest.raises(ConfigError, match=rf"{section}\.hardware"):
        recipes.load_site("mine.yaml")


@pytest.mark.parametrize(
    ("options", "name", "warns"),
    [
        ("", "h100", True),
        ("--site lumi", "mi250x", False),
        pytest.param("--site lumi -p dev-g", "mi250x", True, marks=pytest.mark.slow),
        pytest.param("--site lumi --hardware h200", "h200", False, marks=pytest.mark.slow),
    ],
)
def test_plan_uses_the_hardware_of_the_site_or_warns(options, name, warns):
    command = f"llama-1.2b --only-layouts {options}"
    estimate = json.loads(plan(f"{command} --json").stdout)["train"]
    assert (estimate["hardware"]["name"], bool(estimate["hardware_warning"])) == (name, warns)
    assert (f"unknown, so the plan assumes {name}" in plan(command).stderr) == warns


def test_gpu_type_leaves_each_job_the_variant_of_its_section():
    loaded = recipes.load_recipe("llama-1.2b", need_inputs=False)
    train = next(job for job in loaded.jobs if job.name == "train")
    large = replace(train, name="large", resources=replace(train.resources, section="hbm80g"))
    recipe = replace(loaded, jobs=(*loaded.jobs, large))
    placed = with_placed_hardware(recipe, PlacementOptions(site="nersc", gpu_type="a100"))
    assert [choose_hardware(placed, job).hardware.name for job in (train, large)] == ["a100-40gb", "a100"]


def test_tasks_and_later_commands_get_the_site_hardware_until_the_run_moves(tmp_path):
    loaded = recipes.load_recipe("llama-1.2b", need_inputs=False)
    train = next(job for job in loaded.jobs if job.name == "train")
    run = tmp_path / "run"

    def start(option="", **options):
        recipe = with_run_hardware(
            with_placed_hardware(loaded, PlacementOptions(**options)), option, str(run)
        )
        nodes = store_run("llama-1.2b", [], recipe, run)
        choice = choose_hardware(recipe, train)
        assert read_hardware(nodes["train"].folder.url, "train").name == choice.hardware.name
        return choice.hardware.name, bool(choice.warning)

    assert start(site="nersc") == start() == ("a100-40gb", False)
    assert start(site="lumi") == ("mi250x", False)
    # The user's own choice stays, with a warning where the site has other GPUs.
    start("h200", site="lumi")
    assert start(site="lumi") == ("h200", True)


@pytest.mark.parametrize(
    ("name", "overrides", "key"),
    [
        ("chat-model", BUDGET, "budget.hardware"),
        (
            "own-model",
            ["jobs.size.config.minutes=0", "jobs.size.config.gpu_hours=2"],
            "jobs.size.config.hardware",
        ),
    ],
)
def test_budget_of_a_new_run_gets_the_hardware_unless_it_names_one(name, overrides, key):
    def find(more=(), option="", **options):
        sized = with_budget_hardware(name, [*overrides, *more], PlacementOptions(**options), option)
        return [override.value for override in sized if override.key == key]

    assert find() == []
    assert find(site="lumi") == ["mi250x"]
    assert find(gpu_type="a100") == ["a100"]
    assert find(option="h200", site="lumi") == ["h200"]
    assert find([f"{key}=b200"], site="lumi") == ["b200"]


@pytest.mark.parametrize("first_site", ["", "nersc"])
def test_stored_budget_keeps_its_jobs_on_a_site_with_other_gpus(tmp_path, first_site):
    run = tmp_path / "run"

    def load(site):
        overrides = with_budget_hardware("chat-model", BUDGET, PlacementOptions(site=site), "", str(run))
        return overrides, recipes.load_recipe("chat-model", overrides, need_inputs=False)

    overrides, first = load(first_site)
    assert any("names no GPU" in warning for warning in first.budget.warnings) == (not first_site)
    store_run("chat-model", overrides, first, run)
    assert load("lumi")[1].jobs == first.jobs


@pytest.mark.not_quick
@pytest.mark.parametrize(("site", "machine"), [("", "1 core"), ("example", "8 cores")])
def test_omp_num_threads_limits_only_a_local_budget(tmp_path, monkeypatch, site, machine):
    monkeypatch.setattr("tokenmill.base.system.count_cores", lambda: 8)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    run = tmp_path / "run"
    overrides = with_budget_hardware("chat-model", [], PlacementOptions(site=site), "", str(run))
    first = recipes.load_recipe("chat-model", overrides, need_inputs=False)
    assert first.budget.machine == machine

    # The run keeps its jobs when the command is repeated for a cluster.
    store_run("chat-model", overrides, first, run)
    overrides = with_budget_hardware("chat-model", [], PlacementOptions(site="example"), "", str(run))
    values = yaml_values.load_yaml(recipes.find_recipe("chat-model"))
    later = recipes.recipe_of_values(values, overrides, need_inputs=False, begun_run=str(run))
    assert later.jobs == first.jobs


def test_copy_of_a_site_with_marked_settings_keeps_its_hardware(tmp_path):
    text = Path(named_files("slurm")["lumi"]).read_text()
    assert "  hardware:" in text
    (tmp_path / "lumi.yaml").write_text(text.replace("  hardware:", "  #tokenmill>=0.8 hardware:"))
    assert recipes.load_site("lumi.yaml") == recipes.load_site("lumi")


@pytest.mark.parametrize(
    ("nodes", "name", "is_certain"),
    [
        (["gpu:h100:4(S:0-1)|ib,512g"], "h100", True),
        (["gpu:nvidia_a100-sxm4-40gb:4|"], "a100-40gb", True),
        (["gpu:a100:4|gpu,hbm80g"], "a100", True),
        (["gpu:4|A100-80GB"], "a100", True),
        (["gpu:mi250:8|"], "mi250x", True),
        (["gpu:h200:8|"], "h200", True),
        (["gpu:gh200:4|"], "gh200", False),
        (["gpu:a100:4|"], "a100-40gb", False),
        (["gpu:a100:4|hbm40g", "gpu:a100:4|hbm80g"], "", False),
        (["gpu:h100_nvl:2|"], "", False),
        (["gpu:a100_1g.5gb:7|"], "", False),
        (["gpu:v100:4|"], "", False),
        (["gpu:4|"], "", False),
    ],
)
def test_probe_names_the_gpus_and_says_what_slurm_does_not_show(nodes, name, is_certain):
    rows = [
        dict(zip(("partition", "gres", "features"), f"gpu|{node}".split("|"), strict=True)) for node in nodes
    ]
    _, value, comment = _hardware_setting(types.SimpleNamespace(node_types=rows), "gpu")
    assert (value, "NOT SEEN" not in comment) == (name, is_certain)


@pytest.mark.parametrize(
    ("site", "directive", "arguments", "expected"),
    [
        ("nersc", "--gres=gpu:4", "", ("a100-40gb", False)),
        ("nersc", "-C gpu", "--constraint=gpu&hbm80g", ("a100", False)),
        ("nersc", "--gres=gpu:h200:4", "", ("h200", False)),
        ("", "--gpus-per-node=h200:4", "", ("h200", False)),
        ("lumi", "-p dev-g", "", ("mi250x", True)),
    ],
)
def test_batch_script_chooses_the_hardware(site, directive, arguments, expected):
    Path("job.sbatch").write_text(f"#!/bin/bash\n#SBATCH {directive}\n")
    placement = PlacementOptions(
        executor="allocation", site=site, batch_script="job.sbatch", sbatch_args=arguments
    )
    recipe = with_placed_hardware(recipes.load_recipe("llama-1.2b", need_inputs=False), placement)
    choice = choose_hardware(recipe, next(job for job in recipe.jobs if job.name == "train"))
    assert (choice.hardware.name, bool(choice.warning)) == expected


def test_copy_of_a_site_for_datatrove_keeps_its_sections_without_their_hardware():
    keys = read_portable_site("nersc")
    assert "hbm80g" in keys["sections"]
    assert "'hardware'" not in str(keys)
