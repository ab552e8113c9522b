"""Build and drive the tokenmill run that corresponds to a datatrove script.

``executors`` passes each call of an executor's ``run`` to a ``ScriptRun``. The call becomes a *stage* with
two jobs: one runs the ranks, and one merges their statistics. Each call drives only its new jobs, and the
unfinished jobs that they wait for. The whole run is driven once more when the script has ended.
"""

import contextlib
import copy
import copyreg
import os
import pickle
import pkgutil
import re
import shlex
import sys
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, cast

from tokenmill import recipes, storage
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions, make_executor, uses_sbatch
from tokenmill.api.run_notices import warn_of_stale_modules
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.base.environment import variables
from tokenmill.config import yaml_values
from tokenmill.config.values import Place
from tokenmill.data.datatrove_blocks import assess
from tokenmill.datatrove import arguments, ranks
from tokenmill.datatrove.completions import RankCompletions
from tokenmill.datatrove.read_files import ReadFiles, list_read_files
from tokenmill.datatrove.script_end import has_remainder, record_remainder
from tokenmill.datatrove.script_state import check_collected_variables, check_script_state
from tokenmill.errors import ConfigError
from tokenmill.executors.control.polling import DriverScope
from tokenmill.executors.control.trust import confirm_pickles, confirm_run
from tokenmill.executors.frozen.pickles import Digester, hash_bytes, pickle_value
from tokenmill.executors.launch import launches_of
from tokenmill.executors.main_module import without_main_module
from tokenmill.executors.task_process import redactor
from tokenmill.operations.report import write_report
from tokenmill.recipes.loading import read_portable_site, recipe_of_values
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.graph import refuse_foreign
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import entry_name
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reading import folders_of, list_job_folders
from tokenmill.storage.names import PICKLES
from tokenmill.storage.sharing import make_private_file


@dataclass(frozen=True, kw_only=True)
class ScriptOptions:
    """The options of ``tokenmill datatrove``, or those in an executor's argument ``tokenmill``."""

    run_dir: str
    placement: PlacementOptions
    mode: RunMode
    notify_options: NotifyOptions
    output: Output
    limits: Mapping[str, int]
    """Resources that override those of every executor."""
    stock: bool
    """Whether to run datatrove's blocks unchanged, without tokenmill's faster word splitting."""


@dataclass(kw_only=True)
class ScriptStage:
    """One call of an executor's ``run``, and the jobs that it adds to the run."""

    name: str
    executor: Any
    digest: str
    """A digest of the executor's pipeline, and of the pipelines that it names with ``depends``."""
    inputs: Mapping[str, ReadFiles]
    """The files that these pipelines read, except those that one of them writes."""
    completions: RankCompletions
    jobs: dict[str, Any] = field(default_factory=dict)
    """The stage's jobs as recipe values. Empty if all ranks were completed before this run."""
    section: dict[str, Any] = field(default_factory=dict)
    """The site section (partition, flags and setup) with which the stage's jobs are submitted to SLURM."""
    section_name: str = ""
    """The name of the site section, which is that of the first stage with an equal section.

    Stages share sections, so that executors created in a loop do not enlarge the site file.
    """
    record: dict[str, Any] = field(default_factory=dict)
    """The pickled executor and the other values that the stage's tasks load.

    It is emptied once the values are stored in the run folder.
    """


class ScriptRun:
    """One run, made of those executors of a script that share a run folder and a placement."""

    def __init__(self, options: ScriptOptions) -> None:
        self.options = options
        self.stages: list[ScriptStage] = []
        self._url = storage.absolute(options.run_dir)
        self.is_on_slurm = uses_sbatch(options.placement)
        self._job_names: set[str] = set()
        self._started_jobs: dict[str, Job] = {}
        self._executor: ProcessesExecutor | None = None  # tokenmill's executor, reused between starts
        self._executor_environment: object = None  # the state of this process when that executor was created

    def add(self, executor: Any, parent: ScriptStage | None, outside_job: str) -> ScriptStage:
        """Check a datatrove executor, print how it will be run, and add it as a stage.

        Nothing is written yet. ``parent`` is the stage that the executor depends on. ``outside_job`` is the
        id of a SLURM job outside this run that it must wait for, or "".
        """
        name = self._choose_name(getattr(executor, "job_name", "pipeline"))
        where = f"executor {name}"
        arguments.check_arguments(executor, where, has_parent=parent is not None)
        if outside_job and not self.is_on_slurm:
            what = "only a job on SLURM can wait for a SLURM job"
            raise ConfigError(what, where=where, got=f"depends_job_id={outside_job}", fix="--executor slurm")

        # Hash the pipeline. A parent that is given by job id is left out of the digest. Once complete it has
        # no id, and the digest would change.
        _pickle_logger_by_name()
        parent_digest = parent.digest if parent and executor.depends else ""
        digest = pickle_value((executor.pipeline, parent_digest), where).digest
        inputs = self._list_inputs(executor, parent, outside_job)

        # Read the commit records before the completions, because a running rank writes its completion before
        # its commit record.
        done_by_folder = {folder: folder.done() for folder in list_job_folders(self._url, name)}
        completions = RankCompletions(executor, digest, inputs)
        stage = ScriptStage(
            name=name, executor=executor, digest=digest, inputs=inputs, completions=completions
        )
        stage.completions.check_pipeline(name, keeps_old=self.options.mode.keep_old_inputs)
        if stage.completions.remaining:
            check_script_state(executor.pipeline, where)
            if executor.workers == 1 and not arguments.is_for_slurm(executor):
                check_collected_variables(executor.pipeline, where)
        config = self._build_config(stage, done_by_folder)
        if config is not None:
            self._build_jobs(stage, config, self._list_awaited_jobs(executor, parent), outside_job)

        if not self.options.output.quiet:
            lines = [line for line in self._describe(stage) if line]
            print_warning("\n  ".join(lines))
        self.stages.append(stage)
        return stage

    def _list_inputs(
        self, executor: Any, parent: ScriptStage | None, outside_job: str
    ) -> dict[str, ReadFiles]:
        """Return the files that an executor and its ``depends`` read, and that none of them writes."""
        if outside_job and not executor.depends:  # that job may write any of the files
            return {}
        earlier = [stage.executor for stage in self.stages] if parent else []
        upstream = executor.depends
        while upstream:
            earlier.append(upstream)
            upstream = upstream.depends
        inherited = parent.inputs if parent and executor.depends else {}
        return {**list_read_files(executor, earlier), **inherited}

    def _list_awaited_jobs(self, executor: Any, parent: ScriptStage | None) -> list[str]:
        """Return the names of the jobs that an executor's ranks must wait for.

        These are the jobs of the parent stage and of stages with the same logging folder. An executor that is
        started twice, as in a notebook, must not run a rank twice at once.
        """
        logs = executor.logging_dir.path
        awaited = [
            stage for stage in self.stages if stage is parent or stage.executor.logging_dir.path == logs
        ]
        return [stage.name for stage in awaited if stage.jobs]

    def _choose_name(self, job_name: str) -> str:
        """Reserve and return an unused stage name, adding "-2", "-3" and so on to a name that is taken."""
        stem = re.sub(r"[^A-Za-z0-9_-]", "_", str(job_name))[:50] or "pipeline"
        name = stem
        number = 1
        while name in self._job_names or f"{name}-stats" in self._job_names:
            number += 1
            name = f"{stem}-{number}"
        self._job_names |= {name, f"{name}-stats"}
        return name

    def _build_config(
        self, stage: ScriptStage, done_by_folder: Mapping[JobFolder, set[int]]
    ) -> dict[str, Any] | None:
        """Return the config for a stage's jobs, or None if the stage needs no job.

        An earlier job of the same executor is reused, unless it counts a rank as done that datatrove's
        completions do not. Then ``repetition`` is increased, which gives the job a new identity.

        Args:
            stage: the new stage.
            done_by_folder: the completed shards of each existing job folder with the stage's name.
        """
        executor = stage.executor
        rank_range = ranks.list_ranks(executor)
        identity = (
            stage.digest,
            executor.world_size,
            rank_range.start,
            rank_range.stop,
            executor.logging_dir.resolve_paths(""),
        )
        digest = Digester().digest(identity).hex()
        folder_by_repetition = {
            folder.job.config["repetition"]: folder
            for folder in done_by_folder
            if folder.job.config.get("executor") == digest
        }
        remaining_shards = {rank - rank_range.start for rank in stage.completions.remaining}
        if not folder_by_repetition and not remaining_shards:
            return None

        repetition = max(folder_by_repetition, default=0)
        if folder_by_repetition:
            done_shards = done_by_folder[folder_by_repetition[repetition]]
            if done_shards & remaining_shards:
                repetition += 1
        reused_folder = folder_by_repetition.get(repetition)
        self._refuse_live([folder for folder in done_by_folder if folder is not reused_folder], stage.name)
        return {"executor": digest, "pickled": f"executor {stage.name}", "repetition": repetition}

    def _refuse_live(self, replaced: list[JobFolder], name: str) -> None:
        """Raise ``ConfigError`` if a job that is about to be replaced still has tasks in SLURM's queue.

        Datatrove writes directly to the final file names, so two jobs with the same rank would damage them.
        """
        launches = [launch for folder in replaced if not folder.manifest() for launch in launches_of(folder)]
        if not launches or not self.is_on_slurm or self.options.mode.dry_run:
            return
        live_tokens = make_executor(self.options.placement).live(launches)
        if live_tokens is None or live_tokens:  # None: squeue does not answer, so tasks may be queued
            raise ConfigError(
                "tasks of an earlier version of this executor are still in the queue",
                where=f"executor {name}",
                fix=f"tokenmill cancel {shlex.quote(self._url)}; or, if the two write different files, "
                "choose another --run-dir",
            )

    def _build_record(self, stage: ScriptStage) -> list[str]:
        """Fill ``stage.record`` with the pickled executor and with the settings that its tasks need.

        Returns one dotted name in each of the user's modules that the executor needs.
        """
        executor = stage.executor
        name = stage.name
        # Pickle the executor without its upstream executor, and with datatrove's class instead of the
        # subclass that ``executors.derive_class`` creates.
        standalone = copy.copy(executor)
        standalone.depends = None
        standalone.__class__ = vars(type(executor)).get("stock_class", type(executor))
        pickled = pickle_value(standalone, f"executor {name}")
        steps = () if self.options.stock else executor.pipeline
        library_folders = (f"{sys.prefix}/lib", f"{sys.base_prefix}/lib")
        stage.record = {
            "format": ranks.FORMAT,
            "executor": pickled.data,
            "logging_dir": pickle_value(executor.logging_dir, f"executor {name}").data,
            "ranks": ranks.list_ranks(executor),
            "faster_steps": [index for index, step in enumerate(steps) if assess(step).replaced],
            "variables": arguments.read_variables(executor),
            "working_dir": os.getcwd(),
            "import_folders": [
                folder for folder in map(os.path.abspath, sys.path) if not folder.startswith(library_folders)
            ],
        }
        return list(pickled.code_names)

    def _build_jobs(
        self, stage: ScriptStage, config: dict[str, Any], after: list[str], outside_job: str
    ) -> None:
        """Add a stage's two jobs to it: one for the ranks, and one that merges their statistics."""
        executor = stage.executor
        name = stage.name
        code_names = self._build_record(stage)
        resources = arguments.read_resources(executor, f"executor {name}") | dict(self.options.limits)
        max_tasks = max(1, len(stage.completions.remaining))
        has_worker_limit = executor.workers > 0  # datatrove's -1 means no limit
        resources["tasks"] = min(executor.workers, max_tasks) if has_worker_limit else max_tasks

        section_setting = {}
        stats_section_name = ""
        if self.is_on_slurm:
            self._assign_section(stage, outside_job, has_gpus=bool(resources.get("gpus")))
            section_setting = {"section": stage.section_name}
            stats_section_name = f"{stage.section_name}-stats"

        stage.jobs[name] = {
            "entry": entry_name(ranks.run),
            "config": config | {"code_names": code_names},
            "after": after,
            "sharding": {"mode": "count", "count": len(stage.record["ranks"])},
            "resources": resources | section_setting,
        }
        stage.jobs[f"{name}-stats"] = {
            "entry": entry_name(ranks.merge_stats),
            "config": config,
            "after": [name],
            "sharding": {"mode": "whole"},
            "resources": {
                "memory_bytes": 2**30,
                "time_seconds": min(resources.get("time_seconds", 3600), 3600),
                "section": stats_section_name,
            },
        }

    def _assign_section(self, stage: ScriptStage, outside_job: str, *, has_gpus: bool) -> None:
        """Build a stage's site section, and reuse the name of an earlier stage's equal section if any."""
        site = self.options.placement.site
        site_setup = recipes.load_site(site).for_kind(has_gpus=has_gpus).setup if site else None
        stage.section = arguments.build_section(stage.executor, site_setup, outside_job)
        equal_stages = (other.name for other in self.stages if other.jobs and other.section == stage.section)
        stage.section_name = next(equal_stages, stage.name)

    def _describe(self, stage: ScriptStage) -> Iterator[str]:
        """Yield the lines that tell the user how a stage will run. Some lines may be empty."""
        executor = stage.executor
        logs = executor.logging_dir.resolve_paths("")
        yield f"{stage.name}: ranks to run: {len(stage.completions.remaining):,}, with logs in {logs}"
        yield stage.completions.describe()
        if not stage.completions.remaining:
            return
        verdicts = [] if self.options.stock else list(map(assess, executor.pipeline))
        if names := [verdict.name for verdict in verdicts if verdict.replaced]:
            yield f"with tokenmill's word splitting: {', '.join(names)}"
        yield from (
            f"{verdict.name} is not accelerated: {verdict.reason}" for verdict in verdicts if verdict.reason
        )
        yield from arguments.describe_unused(executor, is_on_slurm=self.is_on_slurm)

    def start(self, *, detach: bool, is_last: bool = False) -> None:
        """Drive the jobs that were added since the last start.

        With ``is_last``, drive all jobs without retrying failed ones, and print the results or the plan.
        """
        options = self.options
        jobs = {name: job for stage in self.stages for name, job in stage.jobs.items()}
        if not jobs:
            return
        mode = replace(options.mode, detach=detach and self.is_on_slurm)
        if not (is_last and self.is_on_slurm):  # only the final start on SLURM may use a controller job
            mode = replace(mode, controller="process")

        # The recipe holds the jobs to drive now. The other jobs stay in the run's record, but are not polled.
        driven_jobs = jobs if is_last else self._select_new(jobs)
        kept_jobs = {name: self._started_jobs[name] for name in jobs if name not in driven_jobs}
        values = yaml_values.Values(
            mapping={"name": "datatrove", "jobs": driven_jobs}, place=Place("the script")
        )
        with without_main_module(), tempfile.TemporaryDirectory() as scratch:
            recipe = recipe_of_values(values)
            refuse_foreign(recipe, self._url)
            warn_of_stale_modules(recipe)
            if not mode.dry_run:
                confirm_run(self._url)
                self._store_new_stages()
                record_remainder(self._url, exists=not is_last and has_remainder())
            site_folder = scratch if mode.dry_run else storage.join(self._url, PICKLES)
            placement = self._write_site(site_folder)
            run = RecipeRun(
                recipe=recipe,
                run_dir=self._url,
                keeps_code=bool(kept_jobs) and not _needs_snapshot(driven_jobs),
                retry_failed=not is_last,
                shows_results=is_last,
                shows_changes=False,  # the completions decide whether a changed job starts again
                scope=DriverScope(kept_jobs=kept_jobs),
                executor=self._reuse_executor(),
            )
            start_run(run, mode, placement, options.notify_options, options.output)
        self._started_jobs |= {job.name: job for job in recipe.jobs}

    def _select_new(self, jobs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the jobs that the run does not have yet, together with their unfinished ancestors."""
        # Check the run's record too. A gate that runs frozen code may have rewritten it without the jobs of
        # the last start.
        recorded_folders = folders_of(self._url) if is_run(self._url) else {}
        started_names = self._started_jobs.keys() & recorded_folders.keys()

        def is_complete(name: str) -> bool:
            return name in started_names and has_manifest(recorded_folders[name].url)

        # Parents come before their children, so one backward pass reaches all unfinished ancestors.
        needed_names = jobs.keys() - started_names
        selected = {}
        for name in reversed(list(jobs)):
            if name in needed_names:
                unfinished_parents = [parent for parent in jobs[name]["after"] if not is_complete(parent)]
                selected[name] = jobs[name] | {"after": unfinished_parents}
                needed_names.update(unfinished_parents)
        return dict(reversed(selected.items()))

    def _reuse_executor(self) -> ProcessesExecutor | None:
        """Return the reusable ``processes`` executor, whose fork servers have datatrove loaded.

        Returns None for any other placement.
        """
        if self.options.placement.executor_name != ProcessesExecutor.name:
            return None
        # A fork server keeps the environment that it started with. Replace the executor when that changes, or
        # servers would pile up in a loop.
        umask = os.umask(0o077)  # it can be read only by setting it
        os.umask(umask)
        environment = (os.getpid(), os.getcwd(), umask, variables(), list(sys.path))
        if self._executor is None or environment != self._executor_environment:
            self.close()
            self._executor = cast(ProcessesExecutor, make_executor(self.options.placement))
            self._executor.keeps_servers = True
            self._executor_environment = environment
        return self._executor

    def close(self) -> None:
        """End the fork servers."""
        if self._executor:
            self._executor.keeps_servers = False
            self._executor.end_helpers()
            self._executor = None

    def forget_remainder(self) -> None:
        """Drop the record that a part of the script has yet to run."""
        if not self.options.mode.dry_run:
            record_remainder(self._url, exists=False)

    def update_report(self) -> None:
        """Rewrite the run's report, if the script has added stages since the report was first written.

        Only the first and the final start write the report, and a script that imports tokenmill's executor
        classes has no final start.
        """
        if len(self.stages) > 1 and is_run(self._url):
            write_report(self._url, redactor())

    def _store_new_stages(self) -> None:
        """Write the new stages' pickles into the run, and their JSON files into the logging folders."""
        for stage in self.stages:
            if not stage.record:
                continue
            url = ranks.locate_pickle(self._url, stage.jobs[stage.name]["config"]["executor"])
            storage.write_atomic(url, pickle.dumps(stage.record))
            stage.record = {}
            if stage.completions.remaining:
                _save_executor(stage.executor)
            stage.completions.record()

    def _write_site(self, folder: str) -> PlacementOptions:
        """Write a site file with the stages' sections to ``folder``, and return a placement that uses it.

        The file stays there, so that ``tokenmill resume`` finds it again. Outside SLURM, no file is needed
        and the placement is returned unchanged.
        """
        placement = self.options.placement
        if not self.is_on_slurm:
            return placement
        site_values = read_portable_site(placement.site) if placement.site else {}
        if any(map(storage.is_web, site_values.get("notify", ()))):
            what = "the site has a webhook URL, which the copy of the site in the run folder would reveal"
            fix = "put the URL into a file, and write notify: [file:PATH]"
            raise ConfigError(what, where=f"site {placement.site}", fix=fix)
        sections = {}
        for stage in self.stages:
            if stage.section_name != stage.name:  # the stage has no jobs, or uses an earlier stage's section
                continue
            sections[stage.name] = stage.section
            # The statistics job gets the same section, but waits only for the stage's ranks.
            flags = dict(stage.section.get("flags", {}))
            flags.pop("dependency", None)
            sections[f"{stage.name}-stats"] = stage.section | {"flags": flags}
        data = storage.dump_json(arguments.extend_site(site_values, sections), indent=1)
        url = storage.join(folder, f"site-{hash_bytes(data).hex()[:12]}.yaml")
        storage.write_atomic(url, data)
        return replace(placement, site=url)

    def collect_stats(self, stage: ScriptStage) -> Any:
        """Save and return the statistics of the ranks that have just run, like a local executor."""
        source = Source(folder=folders_of(self._url)[stage.name].url, port="stats")
        files = {os.path.basename(file.name): file.url for file in input_files(source, "stats")}
        confirm_pickles(self._url, files.values())
        folder = stage.executor.logging_dir

        def read(rank: int) -> Any:
            if url := files.get(f"{rank:05d}.pickle"):
                return pickle.loads(storage.read_bytes(url))  # noqa: S301 - confirmed above
            return ranks.read_stats(folder, rank)  # the task died between its completion and its commit

        return ranks.save_stats(folder, map(read, stage.completions.remaining))


def _needs_snapshot(jobs: Mapping[str, Any]) -> bool:
    """Return whether the jobs need a new code snapshot.

    They do if they use modules of the user, or add a site section, which may select another Python.
    """
    for name, job in jobs.items():
        uses_user_modules = job["config"].get("code_names")
        if uses_user_modules or job["resources"].get("section") == name:  # a new section has its job's name
            return True
    return False


def _save_executor(executor: Any) -> None:
    """Write ``executor.json`` with the same attributes that datatrove would write at this point."""
    saved = copy.copy(executor)
    if arguments.is_for_slurm(executor):
        saved.depends = None
        saved.job_id = None
    if executor.logging_dir.is_local():  # the attributes of a step may include an API key
        make_private_file(executor.logging_dir.resolve_paths("executor.json"))
    saved.save_executor_as_json()


def _pickle_logger_by_name() -> None:
    """Make pickle store loguru's logger by reference.

    A pickled function of the script includes its globals, and a copy of the logger would not write to the
    rank's log.
    """
    name = "loguru:logger._core"
    with contextlib.suppress(AttributeError):
        core = pkgutil.resolve_name(name)
        copyreg.pickle(
            type(core),
            lambda value: (pkgutil.resolve_name, (name,)) if value is core else value.__reduce_ex__(2),
        )
