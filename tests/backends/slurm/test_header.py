"""The dry run's reading of #SBATCH lines. tests/slurm/test_header_checks.py compares it with SLURM."""

from dataclasses import replace
from pathlib import Path

import pytest
from answering_cluster import NO_NODES, AnsweringCluster
from sharing_jobs import make_job, make_recipe

from tokenmill.api.admission import AdmissionOptions, check_run
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.plan_view import show_plan
from tokenmill.backends.slurm.header.planned import PlannedAllocation
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Resources, Sharding

GIB = 2**30


@pytest.fixture(autouse=True)
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return AnsweringCluster(monkeypatch)


def write(lines, command="true"):
    """Write a script with a directive for each part of ``lines`` between bars."""
    directives = "".join(f"#SBATCH {line}\n" for line in lines.split("|"))
    Path("job.sbatch").write_text(f"#!/bin/bash\n{directives}{command}\n")


def plan(arguments=""):
    planned = PlannedAllocation("job.sbatch", arguments, Site(name="s"))
    [size] = set(planned.nodes.values())
    return len(planned.nodes), size.cores, size.gpus, size.memory_bytes / GIB


def check(ranks=1, site="", **resources):
    placement = PlacementOptions(executor="allocation", site=site, batch_script="job.sbatch")
    recipe = make_recipe(make_job(Path.cwd(), "a", ranks=ranks, resources=resources))
    return check_run(
        recipe, "run", make_executor(placement, only_look=True), AdmissionOptions(), is_dry_run=True
    )


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("--nodes=2|--gpus-per-node=4|--mem=8G", (2, 0, 4, 8)),
        ("-N2 -c 3 --gres gpu:a100:2  # two nodes|--mem 2048", (2, 3, 2, 2)),
        ("-HN|3|--gres=gpu|--mem=0", (3, 0, 1, 0)),
        ("--nodes=1|--nodes=2-4|-G 6|--cpus-per-gpu=2|--mem-per-gpu=1g", (2, 6, 3, 3)),
        ("-n 8 --tasks-per-node=4|--gpus-per-task=1|--cpus-per-t=2|--mem-per-cpu=1GB", (2, 8, 4, 8)),
        ("-N 4 -n 2|--job-name='a # b'|--exclusive -c 2", (2, 0, 0, 0)),
        ("-N 2 --ntasks-per-node=4|--tres-per-task=gres/gpu:1", (2, 0, 4, 0)),
        ("-N 2 -n 4|--tres-per-task=cpu=3,gres/gpu:a100=2", (2, 6, 4, 0)),
    ],
)
def test_allocation_follows_from_the_header_without_slurm(cluster, lines, expected):
    cluster.is_here = False
    write(lines)
    assert plan() == expected


def test_variables_override_the_script_and_arguments_override_both(cluster, monkeypatch):
    cluster.is_here = False
    write("-N 1 -c 2 --mem=1G --gpus-per-node=1")
    monkeypatch.setenv("SBATCH_GPUS_PER_NODE", "2")
    assert plan() == (1, 2, 2, 1)
    assert plan("-N 3 --gpus-per-node=4 --mem-per-cpu=2G") == (3, 2, 4, 4)


@pytest.mark.parametrize(
    ("lines", "cores", "expected"),
    [("-N 2 --exclusive --mem=0", 16, (2, 8, 4, 16000 / 1024)), ("-G 2", 4, (2, 2, 1, 200 / 1024))],
)
def test_slurm_supplies_the_sizes_that_the_header_leaves_open(cluster, lines, cores, expected):
    cluster.start = f"using {cores} processors on nodes g[1-2] in partition gpu"
    write(lines)
    assert plan() == expected


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ("--partiton=gpu", "did you mean --partition"),
        ("--node=2", "abbreviation of several"),
        ("--nodes = 2", "neither an option"),
        ("nodes=2", "neither an option"),
        ("-nodes=2", "value of --ntasks"),
        ("-Z 2", "no option -Z"),
        ("--time=4h", "value of --time"),
        ("--mem=1.5G", "value of --mem"),
        ("--nodes=$N", "value of --nodes"),
        ("--mem=1G|--mem-per-cpu=1G", "two kinds of memory"),
        ("--account|--exclusive", "--account needs a value"),
        ("--hold=yes", "takes no value"),
        ("--job-name='a", "cannot split"),
        ("-N 1|hetjob|-N 1", "heterogeneous"),
        ("-N 1\r", "CRLF"),
    ],
)
def test_mistake_in_a_directive_is_refused_without_slurm(cluster, lines, message):
    cluster.is_here = False
    write(lines)
    with pytest.raises(ConfigError, match=message):
        check()


@pytest.mark.parametrize(
    ("site", "lines", "excess"),
    [
        ("nersc", "--gpus-per-node=8", "8 GPUs, but a node has 4"),
        ("nersc", "--gpus-per-node=4|--mem=400G", "400G of memory, but a node has 223G"),
        ("nersc", "-c 300", "300 cores, but a node has 128"),
        ("nersc", "--gpus-per-node=4|--mem=0|-c 128", ""),
        ("lumi", "--gpus-per-node=16|-p undescribed", ""),
    ],
)
def test_header_that_exceeds_the_nodes_of_the_site_gets_a_warning(cluster, site, lines, excess):
    cluster.is_here = False
    write(lines)
    warnings = [warning for warning in check(site=site).warnings if "does not fit" in warning]
    assert [excess in warning for warning in warnings] == ([True] if excess else [])


def test_note_lists_the_size_of_a_node(cluster):
    cluster.is_here = False
    write("-N 2 --gpus-per-node=8 -c 56 --mem=400G")
    assert "2 nodes with 8 GPUs, 56 cores and 400G each" in " ".join(check().notes)


def test_script_without_an_interpreter_line_is_refused():
    Path("job.sbatch").write_text("\n#!/bin/bash\n")
    with pytest.raises(ConfigError, match="does not begin with #!"):
        check()


def test_lines_that_have_no_effect_are_named(cluster):
    cluster.is_here = False
    lines = ["#!/bin/bash", "#   sbatch -N 2 job.sbatch", "#SBATCH -J x --exclusive --container-image y"]
    lines += ["##SBATCH -N 3", " #SBATCH -N 4", "#SBTACH -N 5", "", "set -e", "#SBATCH -N 6"]
    Path("job.sbatch").write_text("\n".join(lines))
    found = check()
    assert [line.split(":")[0] for line in found.warnings] == [f"job.sbatch, line {n}" for n in (5, 6, 9, 3)]
    assert "1 node. " in found.notes[0]
    assert found.notes[0].endswith("does not use: --container-image=y")
    assert found.unchecked
    assert not found.refusals


@pytest.mark.parametrize(
    ("lines", "command", "refusal"),
    [
        ("-N2", "srun --label \\\n  tokenmill run sft", "once for each task"),
        ("-N2", "srun -N1 -n1 tokenmill run sft  # not: srun tokenmill run", ""),
        ("-N2", "srun -N1 tokenmill run sft", ""),
        ("-N2", 'exec srun tokenmill "${command[@]}" llama-8b', "once for each task"),
        ("-N2", 'srun conda run -n tokenmill "$program"', ""),
        ("-N2", 'srun --ntasks-per-node=1 cp -r $HOME/envs/tokenmill "$TMPDIR"', ""),
        ("-N2", "srun rsync -a /scratch/tokenmill $SLURM_TMPDIR/", ""),
        ("-N2", 'srun conda run -p /envs/tokenmill "$program"', ""),
        ("-N2", "srun -J tokenmill $CMD", ""),
        ("-N1", "tokenmill run sft --seed $# \\ \n  --lora", "a space follows the backslash"),
        ("-N1", "tokenmill run sft  # --lora \\ ", ""),
        ("-N1", "tokenmill run sft --lr 1e-4\\ \n  --lora", "a space follows the backslash"),
        ("-N2|--ntasks-per-node=4", "srun -N1 venv/bin/tokenmill resume run", "once for each task"),
        ("-N2", "srun --container-name=tokenmill python check.py", ""),
        ("-N2", "srun conda run -n tokenmill python check.py", ""),
        ("-N2", "srun torchrun --no-python tokenmill run sft", ""),
        ("--array=0-3", "tokenmill run sft", "would drive the same run"),
        ("--array=0-3%1", "tokenmill run sft", ""),
        ("--array=0-3", "tokenmill run sft -o runs/$SLURM_ARRAY_TASK_ID", ""),
        ("-N1", "tokenmill run sft > log 2>&1 &", "in the background"),
        ("-N1", "tokenmill run sft &\nwait", ""),
        ("--signal=B:USR1@120", "tokenmill run sft", "kill the script's shell"),
        ("--signal=B:USR1@120", "exec tokenmill run sft", ""),
        ("--signal=B:INT@120", "exec tokenmill run sft", "would not be requeued"),
        ("--signal=B:USR1@7200|--time=60", "exec tokenmill run sft", "before the job has started"),
        ("--gpus-per-node=8|--mem=400", "tokenmill run sft", "--mem=400G"),
    ],
)
def test_script_that_sbatch_accepts_is_refused_if_it_cannot_be_meant(cluster, lines, command, refusal):
    cluster.is_here = False
    write(lines, command)
    refusals = "\n".join(map(str, check(memory_bytes=1).refusals))
    assert refusal in refusals
    assert bool(refusals) == bool(refusal)


def test_dry_run_that_srun_has_started_checks_the_header_and_not_the_allocation_of_srun(cluster, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    write("-p short -t 11", "srun tokenmill run sft")
    assert "at most 10 min" in str(check().refusals[0])


def test_time_in_minutes_and_seconds_gets_warnings(cluster):
    cluster.is_here = False
    write("--exclusive|--time=1:00")
    found = check()
    assert "for 1 min" in found.notes[0]
    assert "write --time=1:00:00" in found.warnings[0]
    assert "less than the 90 seconds" in found.warnings[1]


def test_plan_counts_the_tasks_and_hours_of_the_allocation(cluster):
    cluster.is_here = False
    write("-N2 -c2 --time=30")
    placement = PlacementOptions(executor="allocation", batch_script="job.sbatch")
    job = make_job(Path.cwd(), "a")
    recipe = make_recipe(replace(job, sharding=Sharding(mode="count", count=43), resources=Resources()))
    planned = show_plan(Output(quiet=True), recipe, "run", make_executor(placement, only_look=True))
    assert (planned.jobs["a"].tasks, planned.core_hours) == (4, 2.0)


def test_gang_that_exceeds_the_header_is_refused_unless_its_gpus_are_unknown(cluster):
    cluster.is_here = False
    write("--exclusive --gpus-per-node=4")
    assert not check(4, gpus=1).refusals
    assert check(8, gpus=1).refusals[0].what == "the allocation is too small"
    assert '--sbatch-args="--nodes=2"' in check(8, gpus=1).refusals[0].fix
    write("--exclusive")
    assert not check(8, gpus=1).refusals


@pytest.mark.parametrize(
    ("lines", "refusal", "message"),
    [
        ("-p nope", "Invalid partition name specified", "one of the partitions cpu, gpu, short"),
        ("--mem=400G", NO_NODES, "2 nodes with 8 cores, 16000M"),
        ("-p short -t 11", "", "at most 10 min"),
        ("-o logs/%j.out", "", "mkdir -p logs"),
        ("-e .", "", "log is a folder"),
        ("-D nowhere", "", "directory does not exist"),
    ],
)
def test_mistake_that_needs_the_cluster_is_refused_where_slurm_answers(cluster, lines, refusal, message):
    cluster.refusal = refusal
    write(lines)
    assert message in str(check().refusals[0])
    cluster.is_here = False
    assert not check().refusals


def test_missing_log_folder_is_accepted_by_a_slurm_that_creates_it(cluster):
    cluster.config["SLURM_VERSION"] = "23.02.1"
    write("-o logs/%j.out")
    assert not check().refusals


def test_script_that_fits_nodes_which_are_down_is_not_refused(cluster):
    cluster.refusal = NO_NODES
    write("-N 2")
    found = check()
    assert found.risks
    assert not found.refusals


@pytest.mark.parametrize("lines", ["--gpus=16", "-n 16 --gpus-per-task=1", "-G 16 --gpus-per-task=2"])
def test_gpus_without_a_node_count_are_spread_by_the_site_or_get_a_warning(cluster, lines):
    cluster.is_here = False
    write(lines)
    planned = PlannedAllocation("job.sbatch", "", Site(name="s", gpus_per_node=4))
    assert [size.gpus for size in planned.nodes.values()] == [4] * 4
    assert not planned.request.has_guessed_nodes
    assert any("--nodes=N" in line for line in check().warnings)


def test_unknown_answer_of_slurm_is_not_final(cluster):
    cluster.refusal = "Invalid credential"
    write("-N 2")
    found = check()
    assert found.risks
    assert not found.refusals


def test_script_that_needs_more_nodes_than_exist_is_refused(cluster):
    cluster.refusal = "Node count specification invalid"
    write("-N 200")
    assert check().refusals
