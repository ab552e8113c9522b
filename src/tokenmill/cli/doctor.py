"""``tokenmill doctor``: test a cluster or this machine, and report the faults that are found.

The command runs the built-in recipe ``doctor``, whose single gang job (ranks that run together) tests the
nodes, kernels and network. It then diagnoses what the ranks recorded, even if the job failed. With
``--recipe``, it also runs the first step of that recipe's jobs. The tests and the diagnosis are in
``tokenmill.doctor``.
"""

import contextlib
import functools
import shlex
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.estimates import build_request
from tokenmill.api.hardware import find_site_hardware, with_budget_hardware, with_placed_hardware
from tokenmill.api.options import Output, SetOption
from tokenmill.api.placement import PlacementOptions, SbatchOptions, make_executor, save_placement
from tokenmill.api.plan_view import show_plan
from tokenmill.api.run_notices import warn_of_fabric_settings
from tokenmill.api.run_secrets import with_secrets
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.policy.access import with_trial
from tokenmill.cli.command import command
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.doctor.diagnosis import Diagnosis, diagnose
from tokenmill.doctor.evidence import read_evidence
from tokenmill.doctor.gang_size import GangSize, gang_size
from tokenmill.doctor.hardware import gpu_name, hardware_text
from tokenmill.doctor.page import doctor_page
from tokenmill.doctor.recipe.config import CheckPlan
from tokenmill.doctor.recipe.results import RecipeResult, judge_recipe, read_job_result
from tokenmill.doctor.submission import judge_trial
from tokenmill.doctor.tables import kernel_table, main_tables
from tokenmill.errors import ConfigError, JobError, SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor, launches_of
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.executors.run_state import JobStatus
from tokenmill.executors.sites.site import Site
from tokenmill.operations.progress import progress
from tokenmill.operations.tables import print_heading, print_table
from tokenmill.operations.watch import Watcher
from tokenmill.recipes.loading import load_without_data
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.hardware import Hardware, SiteHardware
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting import units


@dataclass(frozen=True, kw_only=True)
class DoctorOptions(SbatchOptions):
    """The command-line options of ``tokenmill doctor``, which select the nodes and the checks."""

    site: Annotated[
        str,
        typer.Option(
            "--site",
            metavar="NAME",
            help="Check the cluster of this site: a file, or a name in slurm/. Without a site or a SLURM "
            "option, this machine is checked.",
        ),
    ] = ""
    nodes: Annotated[int, typer.Option("--nodes", metavar="N", min=1, help="Check this many nodes.")] = 1
    gpus_per_node: Annotated[
        int | None,
        typer.Option(
            "--gpus-per-node",
            metavar="N",
            min=0,
            help="Check this many GPUs per node. The default is all GPUs, and 0 checks the CPUs.",
        ),
    ] = None
    ranks_per_node: Annotated[
        int | None,
        typer.Option(
            "--ranks-per-node", metavar="N", min=1, help="Check the CPUs, with this many processes per node."
        ),
    ] = None
    recipe: Annotated[
        str,
        typer.Option(
            "--recipe",
            metavar="NAME",
            help="Also check the first step of this recipe's jobs, at full size and without their data. "
            "--set then applies to this recipe.",
        ),
    ] = ""
    job: Annotated[
        list[str] | None,
        typer.Option(
            "--job",
            metavar="NAME",
            help="Check this job of --recipe. The default is every job with GPUs. You can repeat this "
            "option.",
        ),
    ] = None
    hardware: Annotated[
        str,
        typer.Option(
            "--hardware",
            metavar="NAME",
            help="Expect the speeds in this hardware file. By default the file is chosen by the GPU.",
        ),
    ] = ""
    run_dir: Annotated[
        str,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="Write the results to this folder, which should be on the same file system as your runs.",
        ),
    ] = "runs/doctor"
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the plan and stop.")] = False

    @property
    def placement(self) -> PlacementOptions:
        """The options that say where the checks run."""
        return PlacementOptions(site=self.site, **self.sbatch_options)


@command
def doctor(overrides: SetOption = None, *, options: DoctorOptions, output: Output) -> None:
    """Test the nodes, kernels, network and training of a cluster, or of this machine.

    The exit code is 1 if a fault is found.
    """
    run_dir = storage.absolute(options.run_dir)
    started = time.time()
    placement = options.placement
    executor = make_executor(placement, run_dir, only_look=options.dry_run)
    site = ExecutorAdapter(executor).site
    # With --recipe, --set applies to that recipe, except for the keys of the doctor job.
    all_overrides = parse_overrides(overrides)
    doctor_overrides = [
        override for override in all_overrides if not options.recipe or "doctor" in override.path[:2]
    ]
    recipe_overrides = [override for override in all_overrides if override not in doctor_overrides]

    # Size the doctor job, in the section of the site that --set may have chosen.
    section_overrides = [override for override in doctor_overrides if override.path[-1] == "section"]
    section = str(section_overrides[-1].value) if section_overrides else ""
    size = _find_size(site, section, options)
    trial_path = storage.join(run_dir, f"sbatch-refused-{started:.0f}.txt")
    if site:
        executor = _make_gang_executor(site, section, size, trial_path, options)
    defaults = [Override.from_value(f"jobs.doctor.resources.{key}", n) for key, n in size.resources().items()]
    defaults.append(Override.from_value("jobs.doctor.config.started", str(started)))
    recipe = recipes.load_recipe("doctor", [*defaults, *doctor_overrides])

    # Load and plan everything else now, so that a mistake shows before anything is queued.
    user_hardware = load_hardware(options.hardware) if options.hardware else None
    on_site = find_site_hardware(site, replace(recipe.jobs[0].resources, gpus=1)) if site else None
    warn_of_fabric_settings(recipe, run_dir, executor)
    plan = _plan_recipe(options, recipe_overrides, recipe, placement)
    if not output.quiet:
        recipe_note = (
            ", and then the jobs of --recipe; only those jobs are shown" if plan and options.dry_run else ""
        )
        verb = "would check" if options.dry_run else "checking"
        print(f"{verb} {size}{recipe_note}", file=sys.stderr)
    if options.dry_run:
        if plan is not None:
            recipe = replace(recipe, jobs=tuple(gang.jobs[0] for gang in plan.gangs.values()))
            executor = _make_recipe_executor(options, placement, run_dir)
        show_plan(output, recipe, run_dir, executor)
        return
    if not site:
        recipes.check_packages(recipe)

    # Run the checks, diagnose the results, and report them.
    try:
        folder, failure = _run_gang(recipe, run_dir, executor, placement, output)
        evidence = read_evidence(folder, failure)
    except SubmissionError as error:
        error.fill("ask for less: ", "ask for less: --nodes N, --gpus-per-node N, ")
        raise
    known_hardware = _known_hardware(user_hardware, on_site, gpu_name(evidence))
    diagnosis = diagnose(evidence, site.name if site else socket.gethostname(), site, known_hardware)
    diagnosis = replace(diagnosis, findings=[*diagnosis.findings, *judge_trial(trial_path)])
    if plan is not None:
        diagnosis = _check_recipe(diagnosis, plan, options, placement, output)
    took = units.duration(time.time() - started)
    facts = {"run folder": run_dir, "started": units.moment(started), "took": took}
    _report(diagnosis, options, facts, output)
    if diagnosis.num_faults:
        raise typer.Exit(1)


def _make_gang_executor(
    site: Site, section: str, size: GangSize, trial_path: str, options: DoctorOptions
) -> Executor:
    """Return the SLURM executor for the doctor job, which spreads the ranks over the requested nodes.

    The job also tests whether compute nodes can submit, and writes a refusal to ``trial_path``.
    """
    job_site = site.for_kind(has_gpus=size.has_gpus, section=section)
    job_site = replace(job_site, gpus_per_node=options.gpus_per_node or job_site.gpus_per_node)
    gang_site = with_trial(
        size.spread(job_site), SlurmExecutor(site, only_look=options.dry_run).fitted_site, trial_path
    )
    return SlurmExecutor(gang_site, only_look=options.dry_run)


def _find_size(site: Site | None, section: str, options: DoctorOptions) -> GangSize:
    """Return the nodes and ranks to check, or raise ``ConfigError`` if expected GPUs are not found."""
    wants_gpus = options.gpus_per_node != 0 and not options.ranks_per_node
    job_site = site.for_kind(has_gpus=wants_gpus, section=section) if site else None
    with on_cluster(job_site.cluster if job_site else ""):
        size = gang_size(
            job_site,
            ClusterFacts(),
            num_nodes=options.nodes,
            gpus=options.gpus_per_node,
            ranks=options.ranks_per_node,
        )
    if site and site.gpu_partition and wants_gpus and not size.has_gpus:
        partition = options.partition or site.gpu_partition
        problem = f"sinfo does not answer or shows no GPUs in partition {partition}"
        fix = "add --gpus-per-node N, or check only the CPUs with --gpus-per-node 0"
        if not options.dry_run:
            raise ConfigError("the number of GPUs to check is unknown", got=problem, fix=fix)
        # A dry run may be made away from the cluster, where the real command would find the GPUs.
        print(f"note: {problem}, so this plan is for CPUs; {fix}", file=sys.stderr)
    return size


def _make_recipe_executor(options: DoctorOptions, placement: PlacementOptions, run_dir: str) -> Executor:
    """Return the executor for the jobs of ``--recipe``, with ``--gpus-per-node`` applied to its site."""
    executor = make_executor(placement, run_dir, only_look=options.dry_run)
    site = ExecutorAdapter(executor).site
    if options.gpus_per_node and site:
        site = _with_gpus_per_node(site, options.gpus_per_node)
        return SlurmExecutor(site, only_look=options.dry_run)
    return executor


def _with_gpus_per_node(site: Site, count: int) -> Site:
    """Return the site with ``gpus_per_node`` set to ``count`` for GPU jobs and in every section."""
    sections = {name: replace(section, gpus_per_node=count) for name, section in site.sections.items()}
    return replace(site, gpu_jobs=replace(site.gpu_jobs, gpus_per_node=count), sections=sections)


def _plan_recipe(
    options: DoctorOptions, overrides: Sequence[str], doctor_recipe: Recipe, placement: PlacementOptions
) -> CheckPlan | None:
    """Plan the checks of ``--recipe``, so that a mistake shows before anything is queued.

    Returns None without ``--recipe``.
    """
    if not options.recipe:
        if options.job:
            raise ConfigError("--job needs a recipe to take the job from", where="--job", fix="--recipe NAME")
        return None
    from tokenmill.doctor.recipe.planning import plan_checks  # reading a model's sizes imports torch

    overrides = with_budget_hardware(options.recipe, overrides, placement, options.hardware)
    recipe = with_placed_hardware(load_without_data(options.recipe, overrides), placement)
    if options.hardware:
        recipe = replace(recipe, hardware=load_hardware(options.hardware))
    plan = plan_checks(
        recipe, options.job or (), functools.partial(build_request, recipe), doctor_recipe.jobs[0]
    )
    for name, gang in plan.gangs.items():
        resources = gang.jobs[0].resources
        num_gpus = round(resources.tasks * resources.mean_gpus)
        if num_gpus and not options.placement.is_given and num_gpus > len(visible_gpus()):
            raise ConfigError(
                "this machine has too few GPUs",
                where=f"job {name}",
                expected=str(num_gpus),
                got=str(len(visible_gpus())),
                fix=f"--site NAME, or change jobs.{name}.resources.tasks or gpus with --set",
            )
    return plan


def _check_recipe(
    diagnosis: Diagnosis, plan: CheckPlan, options: DoctorOptions, placement: PlacementOptions, output: Output
) -> Diagnosis:
    """Run the first step of each job of ``--recipe`` in turn, and add the results to the diagnosis."""
    jobs = []
    for name, gang in plan.gangs.items():
        if not output.quiet:
            print(f"checking the first step of {name}", file=sys.stderr)
        job_run_dir = storage.join(options.run_dir, "recipe", name)
        url = storage.absolute(job_run_dir)
        try:
            executor = _make_recipe_executor(options, placement, url)
            folder, failure = _run_gang(gang, url, executor, placement, output)
        except SubmissionError as error:  # the results so far must still be reported
            folder = lay_out(gang, url)[name].folder
            failure = str(error)
        logs = f"tokenmill logs {shlex.quote(job_run_dir)} {name}/0"
        jobs.append(read_job_result(gang.jobs[0], folder, failure, logs))
    result = RecipeResult(name=plan.name, jobs=jobs, left_out=plan.left_out)
    return replace(diagnosis, findings=[*diagnosis.findings, *judge_recipe(result)], recipe=result)


def _run_gang(
    recipe: Recipe, run_dir: str, executor: Executor, placement: PlacementOptions, output: Output
) -> tuple[JobFolder, str]:
    """Run a recipe with a single gang job, and return the job's folder and its failure message.

    A failure is returned rather than raised, because it is evidence for the diagnosis. The message is empty
    on success.
    """
    recipe = with_secrets(recipe, executor)
    name = recipe.jobs[0].name
    folder = lay_out(recipe, run_dir)[name].folder
    failure = ""
    watcher: Watcher | None = None

    def on_change(statuses: Sequence[JobStatus]) -> None:
        nonlocal watcher
        if watcher is None:  # the run folder exists from the first call on
            save_placement(run_dir, placement)
            watcher = Watcher(run_dir)
        wants_views = display.wants_views and watcher.is_due()
        display.tick(statuses, watcher.poll(statuses) if wants_views else None)

    confirm_run(run_dir)  # before the display takes the terminal
    old_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with contextlib.redirect_stdout(sys.stderr), progress(silent=output.quiet or output.json) as display:
            run_recipe(recipe, run_dir, executor, on_change=on_change)
    except JobError as error:
        failure = error.got.removeprefix(f"{name}: ")
    except KeyboardInterrupt:  # cancel the job, since only this command would evaluate its records
        executor.cancel(launches_of(folder))
        print("interrupted; the test job is cancelled", file=sys.stderr)
        raise typer.Exit(130) from None
    finally:
        signal.signal(signal.SIGTERM, old_handler)
    return folder, failure


def _known_hardware(
    user_hardware: Hardware | None, on_site: SiteHardware | None, device_name: str
) -> list[Hardware]:
    """Return the hardware descriptions to compare with: the user's file, or else all that are known.

    The user's file applies to the devices regardless of their name. The site's description has this
    cluster's links, so it precedes the built-in ones.
    """
    if user_hardware:
        return [replace(user_hardware, device_name=device_name)]
    folder = Path(recipes.find("hardware", "cpu", "configs/hardware")).parent
    paths = sorted(folder.glob("*.yaml"), key=lambda path: path.stem)  # gh200 precedes its variants
    built_in = [load_hardware(str(path)) for path in paths]
    return [on_site.hardware, *built_in] if on_site else built_in


def _report(diagnosis: Diagnosis, options: DoctorOptions, facts: Mapping[str, str], output: Output) -> None:
    """Write the hardware file, the page and the JSON file, and print the result."""
    page_path = storage.join(options.run_dir, "doctor.html")
    json_path = storage.join(options.run_dir, "doctor.json")
    hardware_path = storage.join(options.run_dir, "hardware.yaml")
    advice_by_purpose = {}
    if diagnosis.setting:
        where = "your shell"
        what = "these GPUs"
        if options.placement.is_given:
            where = recipes.find("site", options.site, "slurm") if options.site else "a site's file"
            what = ", ".join(diagnosis.bad_nodes)
        advice_by_purpose[f"To exclude {what}, set in {where}"] = diagnosis.setting
    if diagnosis.num_faults:
        advice_by_purpose["To read the logs of the ranks"] = (
            f"tokenmill logs {shlex.quote(options.run_dir)} doctor/0"
        )
    if diagnosis.evidence.is_gpu:
        advice_by_purpose["To report these results to tokenmill's developers, send"] = json_path
    if diagnosis.hardware:
        storage.write_atomic(hardware_path, hardware_text(diagnosis.hardware, diagnosis.evidence).encode())
        advice_by_purpose["To plan a training run with the measured speeds"] = (
            f"tokenmill plan RECIPE --run-dir RUN --only-layouts --hardware {shlex.quote(hardware_path)}"
        )
    value = diagnosis.plain() | {
        "page": page_path,
        "hardware_file": hardware_path if diagnosis.hardware else None,
    }
    storage.write_atomic(page_path, doctor_page(diagnosis, facts, advice_by_purpose).encode())
    storage.write_atomic(json_path, storage.dump_json(value, indent=1))
    output.show(
        value, lambda: _print(diagnosis, advice_by_purpose, page_path), quiet="\n".join(diagnosis.bad_nodes)
    )


def _print(diagnosis: Diagnosis, advice: Mapping[str, str], page: str) -> None:
    for table in main_tables(diagnosis):
        print_heading(table.title)
        print_table(table.columns, table.rows)
    if kernel_states := [row[1] for row in kernel_table(diagnosis.evidence).rows]:
        print(f"\n{kernel_states.count('ok')} of {len(kernel_states)} kernels agree with their references")
    print_heading(diagnosis.summary)
    for finding in diagnosis.findings:
        print(f"{finding.kind}: {finding.text}")
        if finding.fix:
            print(f"  fix: {finding.fix}")
    for purpose, text in advice.items():
        print(f"\n{purpose}:\n  {text}")
    print(f"\npage: {page}")
