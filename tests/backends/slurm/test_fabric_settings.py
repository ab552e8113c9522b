"""The shell's settings of NCCL and libfabric reach jobs, or a warning names them."""

import os
from types import SimpleNamespace

import pytest
from sharing_jobs import make_job, make_recipe

from tokenmill.api.options import Output
from tokenmill.api.plan_view import show_plan
from tokenmill.api.run_notices import warn_of_fabric_settings
from tokenmill.backends.slurm.allocation.executor import AllocationExecutor
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.scripts.script import exported, header_line, passed_variables
from tokenmill.executors.sites import fabric_settings
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.executors.sites.user_settings import with_user_settings
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources

SETTINGS = {"NCCL_IB_HCA": "=mlx5_0,mlx5_1", "NCCL_NET": "AWS Libfabric", "FI_PROVIDER": "cxi"}
LEFT_OUT = {"NCCL_PLUGIN_TOKEN": "0123456789", "NCCL_HOSTID": "login1", "LD_PRELOAD": "/opt/libnccl.so.2"}
SITE = Site(name="s")


def gang(gpus=1):
    job = Job(name="train", entry="x.y", layout="gang", resources=Resources(tasks=16, gpus=gpus))
    return Recipe(name="r", inputs={}, jobs=(job,))


@pytest.fixture(autouse=True)
def warnings(tmp_path, monkeypatch):
    (tmp_path / "libnccl-net.so").touch()
    monkeypatch.setattr(os, "environ", {**SETTINGS, "LD_LIBRARY_PATH": f"/absent:{tmp_path}"})
    texts = []
    monkeypatch.setattr(fabric_settings, "warn_once", texts.append)
    return texts


def test_nccl_and_libfabric_variables_reach_jobs_submitted_by_a_controller_job(tmp_path, monkeypatch):
    wanted = {name: os.environ[name] for name in (*SETTINGS, "LD_LIBRARY_PATH")}
    os.environ.update(LEFT_OUT, FILE="other")
    monkeypatch.setattr(client, "_run_sbatch", lambda _, env: monkeypatch.setattr(os, "environ", env))
    for place in (Site.for_controller, lambda site: site.for_kind(has_gpus=True)):
        (tmp_path / "script").write_text(header_line("export", exported(place(with_user_settings(SITE)))))
        client._sbatch(str(tmp_path / "script"))
        assert os.environ == wanted


def test_warning_names_unexported_network_variables_without_their_values(warnings):
    os.environ.update(LEFT_OUT)
    fabric_settings.warn_of_left_out(gang(gpus=0), SITE, is_queued=True)
    fabric_settings.warn_of_left_out(gang(), SITE, is_queued=False)
    fabric_settings.warn_of_left_out(gang(), Site(name="s", environment=tuple(LEFT_OUT)), is_queued=True)
    assert not warnings
    fabric_settings.warn_of_left_out(gang(), with_user_settings(SITE), is_queued=True)
    assert [text.split()[0] for text in warnings] == sorted(LEFT_OUT)
    assert not any(value in text for value in LEFT_OUT.values() for text in warnings)


def test_custom_site_export_flag_warns_of_the_nccl_variables_it_drops(warnings):
    for export in ("", "ALL,A=1", "PATH,NCCL_NET"):
        site = with_user_settings(Site(name="s", flags={"export": export}))
        fabric_settings.warn_of_left_out(gang(), site, is_queued=True)
    [text] = warnings
    assert "does not pass FI_PROVIDER, NCCL_IB_HCA to the jobs" in text


def test_container_gets_nccl_variables_but_not_the_shell_ld_library_path(warnings):
    site = with_user_settings(Site(name="s", container=Container(runtime="pyxis", image="/a.sqsh")))
    assert passed_variables(site) == sorted(SETTINGS)
    fabric_settings.warn_of_left_out(gang(), site, is_queued=True)
    [text] = warnings
    assert "your shell's LD_LIBRARY_PATH are not passed to the containers" in text


def test_resume_warns_of_network_variables_missing_from_the_new_shell(tmp_path, warnings):
    os.environ.update(LEFT_OUT, NCCL_DEBUG="INFO")
    fabric_settings.record_settings(gang(), str(tmp_path))
    stored = (tmp_path / "fabric.json").read_text()
    assert not any(value in stored for value in (SETTINGS | LEFT_OUT).values())
    fabric_settings.warn_of_lost(str(tmp_path), SITE)
    os.environ.clear()
    os.environ.update(FI_PROVIDER="efa", LD_LIBRARY_PATH="/absent", SLURM_JOB_ID="1")
    fabric_settings.record_settings(gang(), str(tmp_path))  # a controller keeps the user's record
    fabric_settings.warn_of_lost(str(tmp_path), Site(name="s", variables={"NCCL_NET": "IB"}))
    [text] = warnings
    assert f"without them: NCCL_IB_HCA, {tmp_path} in LD_LIBRARY_PATH." in text


@pytest.mark.parametrize(
    ("shell", "values", "named"),
    [
        ({"NCCL_NET": "Socket"}, {}, "NCCL_NET=Socket of your shell"),
        ({}, {"variables": {"NCCL_IB_DISABLE": "1"}}, "NCCL_IB_DISABLE=1 of `variables` in site s"),
        ({}, {"setup": ("true; export A=1 FI_PROVIDER='tcp;ofi_rxm'",)}, "tcp;ofi_rxm of `setup` in site s"),
        ({"NCCL_NET": "Socket"}, {"variables": {"NCCL_NET": "IB"}}, ""),
        ({"NCCL_NET": "Socket"}, {"setup": ("unset NCCL_NET",)}, ""),
        ({"NCCL_NET": "Socket"}, {"flags": {"export": "PATH"}}, ""),
        ({}, {"flags": {"export": "ALL,NCCL_NET=Socket"}}, "NCCL_NET=Socket of the flag `export` in site s"),
        ({"NCCL_NET": "Socket"}, {"flags": {"export": "PATH,NCCL_NET=IB"}}, ""),
        ({"NCCL_NET": "Socket"}, {"flags": {"export": "ALL,NCCL_NET=IB"}}, ""),
        ({"NCCL_NET": "Socket"}, {"flags": {"export": "NCCL_NET=IB,ALL"}}, "NCCL_NET=Socket of your shell"),
        ({"NCCL_NET": "Socket"}, {"flags": {"export": "PATH,NCCL_NET"}}, "NCCL_NET=Socket of your shell"),
        ({"NCCL_IB_DISABLE": "1", "FI_PROVIDER": "cxi"}, {}, ""),
        ({"NCCL_IB_DISABLE": "1"}, {"variables": {"NCCL_NET_PLUGIN": "ofi"}}, ""),
        ({"NCCL_IB_DISABLE": "1", "NCCL_NET_PLUGIN": "none"}, {}, "NCCL_IB_DISABLE=1 of your shell"),
        ({"NCCL_IB_DISABLE": "0", "FI_PROVIDER": "^tcp"}, {}, ""),
    ],
)
def test_setting_that_forces_nccl_onto_sockets_warns_only_for_multi_node_gpu_jobs(
    shell, values, named, warnings
):
    os.environ.clear()
    os.environ.update(shell)
    site = Site(name="s", **values)
    fabric_settings.warn_of_sockets(gang(), site, lambda job: 1)
    fabric_settings.warn_of_sockets(gang(gpus=0), site, lambda job: 2)
    assert not warnings
    fabric_settings.warn_of_sockets(gang(), site, lambda job: 2)
    assert [named in text for text in warnings] == ([True] if named else [])


@pytest.mark.parametrize("kind", [SlurmExecutor, AllocationExecutor])
@pytest.mark.parametrize(("gpus_per_node", "num_warnings"), [(8, 1), (16, 0)])
def test_plan_warns_when_nccl_would_use_sockets_between_nodes(
    kind, gpus_per_node, num_warnings, warnings, tmp_path
):
    os.environ.update(NCCL_NET="Socket", PATH=str(tmp_path))
    recipe = make_recipe(make_job(tmp_path, "train", ranks=16, resources={"gpus": 1}))
    executor = kind(Site(name="s", gpus_per_node=gpus_per_node), only_look=True)
    show_plan(Output(quiet=True), recipe, str(tmp_path / "run"), executor)
    assert len(warnings) == num_warnings


@pytest.mark.parametrize(("shell", "export"), [("Socket", "PATH"), ("IB", "ALL,NCCL_NET=Socket")])
def test_socket_warning_in_an_allocation_ignores_the_site_export_flag(shell, export, warnings, tmp_path):
    os.environ.update(NCCL_NET=shell, PATH=str(tmp_path), SLURM_JOB_ID="7")
    recipe = make_recipe(make_job(tmp_path, "train", ranks=16, resources={"gpus": 1}))
    executor = AllocationExecutor(Site(name="s", flags={"export": export}), only_look=True)
    nodes = dict.fromkeys(("n1", "n2"), NodeSize(64, 10**10, 8))
    executor.held = SimpleNamespace(nodes=nodes, seconds_left=3600.0)
    warn_of_fabric_settings(recipe, str(tmp_path / "run"), executor)
    show_plan(Output(quiet=True), recipe, str(tmp_path / "run"), executor)
    assert ["of your shell" in text for text in warnings] == ([True, True] if shell == "Socket" else [])
