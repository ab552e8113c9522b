"""Describe how the smoke test of a recipe differs from the real run, and what it therefore cannot show."""

from tokenmill.config.differences import find_differences
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.reporting import units
from tokenmill.smoke.recipe.sampling import InputSample
from tokenmill.smoke.recipe.shrinking import TinyRecipe

_SHOWN_OPTIONS = ("num_steps", "batch_size", "seq_len", "max_items", "max_new_tokens")
"""The changed options that the report names. The others follow from them, or only concern speed."""


def describe_changes(real: Recipe, tiny: TinyRecipe) -> list[str]:
    """Return a line for each sampled input, each replaced model and each shrunk job."""
    lines = [_describe_sample(name, sample) for name, sample in tiny.samples.items() if sample.num_pieces]
    for name, size in tiny.replaced_models.items():
        lines.append(f"input {name}: a tiny random model with the same tokenizer, in place of {size}")
    real_jobs = {job.name: job for job in real.jobs}
    for job in tiny.recipe.jobs:
        changes = _list_job_changes(real_jobs.get(job.name, job), job, tiny.meshes.get(job.name))
        if changes:
            lines.append(f"{job.name}: {', '.join(changes)}")
    return lines


def _describe_sample(name: str, sample: InputSample) -> str:
    total = units.size(sample.total_bytes)
    if sample.max_piece_records:
        records = units.counted(sample.max_piece_records, "record")
        return (
            f"input {name}: up to {records} at each of {units.counted(sample.num_pieces, 'place')} in {total}"
        )
    return f"input {name}: a sample of about {units.size(sample.share * sample.total_bytes)} of {total}"


def _list_job_changes(real: Job, tiny: Job, mesh: Mesh | None) -> list[str]:
    changes = []
    num_real_ranks = max(1, real.resources.tasks)
    if tiny.layout == "gang" and num_real_ranks > 1:
        ranks = f"{tiny.resources.tasks} of {num_real_ranks} ranks"
        changes.append(f"{ranks} ({_describe_axes(mesh)})" if mesh else ranks)
    differences = find_differences(real.config, tiny.config)
    if tiny.kind.role == "pretraining" and "checkpoint" not in tiny.inputs and differences:
        changes.append("a tiny model of the same architecture")
    for key, (_, new) in differences.items():
        name = key.rpartition(".")[2]
        if name in _SHOWN_OPTIONS:
            changes.append(f"{name}={new}")
    return changes


def _describe_axes(mesh: Mesh) -> str:
    sizes = {"dp": mesh.dp, "tp": mesh.tp, "pp": mesh.pp, "cp": mesh.cp, "ep": mesh.ep}
    return ", ".join(f"{axis}={size}" for axis, size in sizes.items() if size > 1)


def describe_limits(real: Recipe, tiny: TinyRecipe) -> list[str]:
    """Return the things that only the real run can show."""
    lines = ["that SLURM accepts the jobs, and that the nodes have your packages, files and credentials"]
    if any(job.resources.mean_gpus for job in real.jobs):
        lines.append("the GPUs' memory, kernels and network, which `tokenmill doctor --recipe` checks")
    if any(sample.num_pieces for sample in tiny.samples.values()):
        lines.append("the rest of the input, and its time and disk space, which `plan --pilot` predicts")
    lines += [f"that the real weights of the input `{name}` load" for name in tiny.replaced_models]
    for job in real.jobs:
        has_checkpoint = job.branched_from or real.inputs.get(job.inputs.get(RESUME_INPUT, ""))
        if has_checkpoint:
            lines.append(f"that {job.name} loads its real checkpoint; in the test it began at step 0")
    if real.tracking:
        lines.append("that the trackers receive the metrics; the test sent none")
    left_out = [job.name for job in real.jobs if job.name in tiny.skipped and _publishes_or_serves(job)]
    lines += [f"the job {name}, which was left out: {tiny.skipped[name]}" for name in left_out]
    return lines


def describe_gaps(real: Recipe, tiny: TinyRecipe) -> list[str]:
    """Return the parts of the recipe that a complete test would run, and that this one does not."""
    lines = []
    for job in real.jobs:
        if job.name in tiny.skipped and not _publishes_or_serves(job):
            lines.append(f"the job {job.name} was left out: {tiny.skipped[job.name]}")
        if job.name in tiny.without_replicas:
            lines.append(f"{job.name} got no data parallelism, since more ranks do not fit on this machine")
    return lines


def _publishes_or_serves(job: Job) -> bool:
    """Return whether a job is of a kind that no smoke test runs."""
    publishes_scores = job.kind.is_built_in_for("analysis") and job.kind.writes_outside
    return publishes_scores or job.kind.role in ("publication", "server")
