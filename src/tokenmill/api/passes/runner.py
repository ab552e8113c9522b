"""Run the steps of a pass over a run's files, in this process or as jobs.

A *pass* is a command that reads the stored data of a run, such as ``verify`` or ``remove``, and a *step*
applies one function to many files. A small step runs in this process. A larger one becomes a job of a
separate run, in a folder below ``passes/``. That job runs in processes on this machine, or in the queue of
the original run if it is long. An interrupted pass continues when the same command is repeated, and its
folder is deleted when it ends.
"""

import contextlib
import errno
import functools
import hashlib
import json
import os
import shlex
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output, output_of_function, print_warning, stdout_to_stderr
from tokenmill.api.placement import (
    PlacementOptions,
    executor_class,
    load_placement,
    make_executor,
    make_idle_executor,
    read_placement,
    redactor_of,
    save_placement,
)
from tokenmill.backends.stopping import interruptible
from tokenmill.base.system import count_cores
from tokenmill.errors import ConfigError, FormatError, IdentityError, JobError, StorageError, TokenmillError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.executors.control.polling import RunObserver
from tokenmill.executors.control.trust import TRUST_OPTION, confirm_run
from tokenmill.executors.launch import Executor, is_queued
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.billing.text import print_bill
from tokenmill.operations.passes.folders import PassFolder, check_writable, list_passes, name_pass
from tokenmill.operations.passes.steps import (
    Step,
    StepConfig,
    StepItem,
    StepLoad,
    StepRunner,
    plan_jobs,
    read_results,
    skip_failed,
    write_items,
)
from tokenmill.operations.progress import progress
from tokenmill.operations.report import write_report
from tokenmill.operations.tables import print_table
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.paths import find_run, has_manifest, is_job, is_run
from tokenmill.run_folder.files.versions import code_digest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import list_job_folders
from tokenmill.run_folder.reporting import units
from tokenmill.storage.beneath import LinkError

MAX_PROCESSES = 16
"""Default limit on local processes, since the command may run on a login node."""
_MAX_OWN_SECONDS = 5.0
"""A step of at most this many seconds runs in this process, before workers would even have started."""
_MAX_UNQUEUED_SECONDS = 300.0
"""A step of at most this many seconds runs on this machine, before a queue would even have started it."""


def is_resumable(error: BaseException) -> bool:
    """Return whether a command such as ``verify`` can continue from its finished steps after ``error``.

    It cannot after a bug, or if files need a repair first.
    """
    is_damaged_record = isinstance(error, StorageError) and isinstance(error.__cause__, ValueError)
    if is_damaged_record or isinstance(error, FormatError | LinkError):
        return False
    return isinstance(error, KeyboardInterrupt | TokenmillError | OSError)


@dataclass(frozen=True, kw_only=True)
class PassOptions:
    """Options of the commands that read through a run's stored data, such as ``verify`` and ``remove``."""

    tasks: Annotated[
        int,
        typer.Option(
            "--ntasks",
            "--tasks",
            metavar="N",
            min=0,
            help="Run this many tasks per job. 0 chooses the number by the size of the job.",
        ),
    ] = 0
    plan: Annotated[
        bool, typer.Option("--plan", help="Show the jobs, their time and their cost, and stop.")
    ] = False
    work_dir: Annotated[
        str,
        typer.Option(
            "--work-dir",
            metavar="FOLDER",
            help="Keep the working files in this folder instead of the run folder.",
        ),
    ] = ""


@dataclass(frozen=True)
class PassPlace:
    """The run that a command such as ``verify`` reads, and the options for where and how it runs."""

    run_url: str
    placement: PlacementOptions
    options: PassOptions
    output: Output

    @property
    def base_url(self) -> str:
        """The folder in which ``passes/`` is created."""
        return storage.absolute(self.options.work_dir or self.run_url).rstrip("/")

    @property
    def is_chosen(self) -> bool:
        """Whether the user asked for an executor or for tasks, so that even a small step becomes a job."""
        return self.placement.is_given or self.options.tasks > 0

    def choose_placement(self, seconds: float, *, may_queue: bool = True) -> PlacementOptions:
        """Return the executor options for a step that is expected to take ``seconds``.

        Options that the user gave come first. Otherwise a long step, or one with a requested number of tasks,
        goes to the run's queue if that is possible and ``--workers`` was not given. Any other step runs in
        processes on this machine.
        """
        given = self.placement
        deserves_queue = self.options.tasks > 0 or seconds > _MAX_UNQUEUED_SECONDS
        if given.executor == "torchrun":  # torchrun's ranks can only run a gang
            print_warning("warning: this command cannot use torchrun, so it runs in local processes")
        elif given.is_given:
            chosen = read_placement(self.run_url, given)
            # A saved executor class or site can run code, so the user must trust the run first.
            uses_saved_class = "." in chosen.executor and not given.executor
            uses_saved_site = chosen.site and not given.site
            if uses_saved_class or uses_saved_site:
                confirm_run(self.run_url)
            return chosen
        elif may_queue and deserves_queue and not given.workers and self._queue:
            return self._queue
        workers = given.workers or min(self.options.tasks or MAX_PROCESSES, count_cores())
        return PlacementOptions(executor="processes", workers=workers)

    @functools.cached_property
    def _queue(self) -> PlacementOptions | None:
        """The run's saved executor options, if they name a queue that can be used from here, or else None."""
        try:
            saved = read_placement(self.run_url, self.placement)
            # A dotted name is a custom class, which must not be imported for a run that is not trusted.
            if "." in saved.executor and not self.is_trusted:
                return None
            if not (getattr(executor_class(saved.executor), "queues", False) and self.is_trusted):
                return None
            make_executor(saved, only_look=self.options.plan)
        except TokenmillError as error:
            print_warning(f"warning: this command runs locally, not in the run's queue: {error.what}")
            return None
        return saved

    @functools.cached_property
    def is_trusted(self) -> bool:
        """Whether the run is trusted, so that its site's commands and its files of secrets may be used."""
        try:
            confirm_run(self.run_url)
        except IdentityError:
            print_warning(
                "warning: the run belongs to another user, so this command uses neither its site nor its "
                f"secrets. To use them, add {TRUST_OPTION} (in Python: trust_run=True)"
            )
            return False
        return True

    def make_idle_executor(self) -> Executor:
        """Return an executor that can find out whether tasks of the run itself are still alive."""
        executor = make_idle_executor(load_placement(self.run_url, replace(self.placement, workers=0)))
        # The given executor is for the pass. If it has no queue, it cannot see the run's queued tasks.
        if self.placement.executor and not executor.queues:
            folders = list_job_folders(self.run_url)
            if any(is_queued(folder, token) for folder in folders for token in folder.launch_order()):
                return make_idle_executor(load_placement(self.run_url, PlacementOptions()))
        return executor

    def check_options(self) -> None:
        """Check the options now, so that an invalid one is not reported only when the first job starts."""
        if self.placement.is_given:
            make_executor(self.choose_placement(0))
        if self.options.work_dir:
            check_writable(self.base_url)

    def _find_folder(self, name: str, arguments: object) -> PassFolder:
        return PassFolder(self.base_url, name_pass(name, storage.absolute(self.run_url), arguments))

    @contextlib.contextmanager
    def open(
        self,
        name: str,
        arguments: object,
        *,
        is_alone: bool = False,
        keeps: Callable[[BaseException], bool] = is_resumable,
    ) -> Iterator[StepRunner]:
        """Yield the runner of a pass. An interrupted pass with the same name and arguments is continued.

        With ``is_alone``, all other passes are deleted first, which raises as ``PassFolder.delete`` does.
        ``keeps`` decides whether the pass's folder is kept after an error.
        """
        folder = self._find_folder(name, arguments)
        if is_alone:
            self.delete_passes(but=folder.url)
        with contextlib.ExitStack() as stack:
            yield _JobRunner(self, name, folder, stack, keeps)

    def delete_pass(self, name: str, arguments: object) -> None:
        """Stop and delete the pass that ``open`` would continue. Raises as ``PassFolder.delete`` does."""
        self._find_folder(name, arguments).delete()

    def delete_passes(self, but: str = "") -> None:
        """Delete the run's passes in its folder and in ``--work-dir``, except for the one at ``but``.

        Raises as ``PassFolder.delete`` does.
        """
        run_url = storage.absolute(self.run_url).rstrip("/")
        in_work_dir = list_passes(self.base_url, run_url) if self.base_url != run_url else ()
        for folder in (*list_passes(run_url), *in_work_dir):
            if folder.url != but:
                folder.delete()

    def show_plan(self, name: str, loads: Iterable[StepLoad]) -> dict[str, Any]:
        """Show the plan for steps with the given amounts of work, and return it as plain values."""
        from tokenmill.api.plan_view import PlanView, RunPlan, show_plan

        loads = [load for load in loads if load.num_items]
        if not loads:
            value = asdict(RunPlan(jobs={}, estimates={}, core_hours=0.0, cost=0.0))
            self.output.show(value, lambda: print("There is no file to read, so no job would run."))
            return value
        placement = self.choose_placement(max(load.seconds for load in loads))
        recipe = Recipe(name=name, inputs={}, jobs=plan_jobs(loads, self.options.tasks))
        if not (self.output.json or self.output.quiet):
            rows = [
                [load.name, f"{load.num_items:,}", *map(units.size, (load.num_bytes, load.stored_bytes))]
                for load in loads
            ]
            print_table(["step", "files", "size", "temporary files"], rows)
            print()
        view = PlanView(has_details=not self.output.is_brief(details=False), has_pilot=False)
        executor = make_executor(placement, only_look=True)
        run_url = self._find_folder(name, None).run_url
        output = output_of_function(quiet=True) if self.output.json else self.output
        value = asdict(show_plan(output, recipe, run_url, executor, view=view))
        self.output.show(value, lambda: None)
        return value


class _JobRunner(StepRunner):
    """A step runner that turns each large step into a job of the pass's own run.

    The folder of that run is created when the first such job is needed.
    """

    def __init__(
        self,
        place: PassPlace,
        name: str,
        folder: PassFolder,
        stack: contextlib.ExitStack,
        keeps: Callable[[BaseException], bool],
    ) -> None:
        self._place = place
        self._name = name
        self._folder = folder
        self._stack = stack
        self._jobs: list[Job] = []
        self._is_temporary = False
        self._keeps = keeps
        self._is_silent = place.output.quiet or place.output.json
        self._queue: Executor | None = None

    def is_job(self, load: StepLoad) -> bool:
        return load.num_items > 0 and (self._place.is_chosen or load.seconds > _MAX_OWN_SECONDS)

    def run(self, step: Step, shared: Any, items: Sequence[StepItem]) -> Iterator[Any]:
        load = StepLoad.of(step, (item.num_bytes for item in items))
        if not self.is_job(load):
            return super().run(step, shared, items)
        if not self.work_url:
            self._stack.enter_context(self._hold_folder())
        placement = self._place.choose_placement(load.seconds, may_queue=not self._is_temporary)
        executor = make_executor(placement, self._folder.run_url)
        if self._is_temporary and executor.name not in ("local", "processes"):
            raise ConfigError(
                "the jobs of this command need a folder that their nodes share, "
                "but the run folder cannot be written",
                where=self._place.run_url,
                fix="add --work-dir FOLDER; or --workers N, to run in local processes",
            )
        # Describe the step as a job, and add that job to the recipe of the pass.
        reads = _list_read_folders(self._place.run_url, items)
        digest = _digest_step(load.name, shared, items)
        config = skip_failed(StepConfig(folder=self.work_url, digest=digest, reads=reads))
        job = load.build_job(config, self._place.options.tasks)
        if num_same_entry := sum(earlier.entry == job.entry for earlier in self._jobs):
            job = replace(job, name=f"{job.name}-{num_same_entry + 1}")
        self._jobs.append(job)
        recipe = Recipe(name=self._name, inputs={}, jobs=tuple(self._jobs))
        # An interrupted pass may already have started or completed this job.
        folder = lay_out(recipe, self._folder.run_url)[job.name].folder
        if not is_job(folder.url):
            write_items(config, load, shared, items)
        if executor.queues:
            self._queue = executor
        if not has_manifest(folder.url):
            with _explain_errors(folder):
                self._drive(recipe, placement, executor)
        return read_results(config, folder)

    def _drive(self, recipe: Recipe, placement: PlacementOptions, executor: Executor) -> None:
        from tokenmill.api.admission import AdmissionOptions, admit_run
        from tokenmill.api.run_secrets import with_secrets

        run_url = self._folder.run_url
        # Only queued tasks need the files of secrets. Other tasks inherit the keys of this process.
        secret_files = secrets.files_of_run(self._place.run_url) if executor.queues else {}
        if secret_files and self._place.is_trusted:
            readable = {name: path for name, path in secret_files.items() if os.access(path, os.R_OK)}
            recipe = replace(recipe, secrets=readable)
        admit_run(recipe, run_url, executor, AdmissionOptions())
        with interruptible(), stdout_to_stderr(), progress(silent=self._is_silent) as display:
            watcher = functools.cache(lambda: Watcher(run_url))  # the run exists from the first change on

            def on_change(statuses: Sequence[JobStatus]) -> None:
                # Only the last job, which is the current step, is displayed.
                is_due = display.wants_views and (watcher().is_due() or statuses[-1].state == "complete")
                display.tick(statuses[-1:], watcher().poll(statuses)[-1:] if is_due else None)

            observer = RunObserver(lambda: save_placement(run_url, placement), on_change)
            recipe = with_secrets(recipe, executor)
            run_recipe(recipe, run_url, executor, retry_failed=True, on_change=observer)

    @contextlib.contextmanager
    def _hold_folder(self) -> Iterator[None]:
        """Lock the pass's folder, and delete it afterwards unless the same command can continue in it."""
        with contextlib.ExitStack() as temporary, contextlib.ExitStack() as lock:
            try:
                # A colleague's `remove` must be able to delete this folder. A --work-dir is no run folder.
                if not self._place.options.work_dir:
                    storage.make_run_folder(self._place.base_url)
                lock.enter_context(lock_run(self._folder.url))
            except (StorageError, OSError):  # the run is read-only, or its disk is full
                if self._place.options.work_dir:
                    raise
                base = temporary.enter_context(tempfile.TemporaryDirectory(prefix="tokenmill-pass-"))
                self._folder = PassFolder(base, self._folder.name)
                self._is_temporary = True
                print_warning(
                    "warning: the run's folder cannot be written. Without --work-dir FOLDER, this command "
                    "runs only on this machine, and starts over if it is stopped"
                )
            self._begin()
            is_kept = False
            try:
                yield
            except BaseException as error:
                is_kept = self._keeps(error) and not self._is_temporary and is_run(self._folder.run_url)
                notes = self._list_next_steps() if is_kept else ()
                for note in notes:
                    error.add_note(note)
                raise
            finally:
                if not is_kept:
                    self._folder.end(self._queue)
                    self._keep_bill()
                    self._folder.empty()
                    lock.close()
                    self._folder.delete()

    def _begin(self) -> None:
        self.work_url = self._folder.work_url
        start_time = self._folder.find_start()
        if start_time is None:
            self._folder.begin()
        elif not self._place.output.quiet:
            print_warning(
                f"resuming the work that started at {units.moment(start_time)}, in {self._folder.url}"
            )

    def _list_next_steps(self) -> Iterator[str]:
        yield f"the same command resumes the work, whose files are in {self._folder.url}"
        if self._queue:
            run = shlex.quote(self._folder.run_url)
            yield f"tasks in the queue keep running until `tokenmill cancel {run}`"

    def _keep_bill(self) -> None:
        """Save and print the bill of a pass that used a queue, before the pass's folder is deleted."""
        run_url = self._folder.run_url
        if not (self._queue and is_run(run_url)):
            return
        write_report(run_url, redactor_of(run_url))
        if bill := storage.read_json(storage.join(run_url, "report.json"))["bill"]:
            name = f"{self._name}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.json"
            url = storage.join(self._folder.url.rpartition("/")[0], name)
            storage.write_atomic(url, storage.dump_json(bill, indent=1))
            with stdout_to_stderr():
                print_bill(None if self._is_silent else bill, is_brief=True)


def _list_read_folders(run_url: str, items: Sequence[StepItem]) -> tuple[str, ...]:
    """Return ``run_url`` and the runs, or else the plain folders, that hold the items' local files."""
    # One file of each folder is enough to find the run that the folder belongs to.
    file_by_folder = {
        url.rpartition("/")[0]: url for item in items for url in item.urls if storage.is_local(url)
    }
    folders = {
        storage.absolute(run_url),
        *(find_run(url) or folder for folder, url in file_by_folder.items()),
    }
    return tuple(sorted(folders))


@contextlib.contextmanager
def _explain_errors(job: JobFolder) -> Iterator[None]:
    """Mark a job's error as caused by a full disk if it was, and drop advice that suits only recipes."""
    from tokenmill.executors.planning.shortages import PILOT_ADVICE

    try:
        yield
    except TokenmillError as error:
        error.fill(PILOT_ADVICE, "")
        attempts = job.read_attempts() if isinstance(error, JobError) else []
        last_attempts = {attempt.shard: attempt for attempt in attempts}
        if any(attempt.recorded_kind == "disk" for attempt in last_attempts.values()):
            raise error from OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        raise


def _digest_step(name: str, shared: Any, items: Sequence[StepItem]) -> str:
    """Return a digest of everything that a step's results depend on, including the state of its files."""

    @functools.cache
    def list_versions(folder: str) -> dict[str, object]:
        return {info.url: (info.num_bytes, info.version) for info in storage.list_files(folder)}

    def find_state(url: str) -> object:
        try:
            if storage.is_local(url):
                status = storage.local_path(url).stat()
                return status.st_size, status.st_mtime_ns, status.st_ctime_ns
            # For a remote input outside any run, the item itself already holds the version that was planned.
            return list_versions(run_url).get(url) if (run_url := find_run(url)) else None
        except OSError as error:  # the step reports it
            return error.errno

    digest = hashlib.sha256(json.dumps([code_digest(), name, shared]).encode())
    for item in items:
        digest.update(json.dumps([item.value, item.num_bytes, *map(find_state, item.urls)]).encode())
    return digest.hexdigest()[:16]
