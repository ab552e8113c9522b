"""``tokenmill.AutoExecutor``, a submitit executor whose calls share the workers of a tokenmill run.

It inherits submitit's checks of parameters, ``map_array`` and ``batch``, and overrides only the submission
itself. Calls with the same request form a *group*, which becomes one run. A call with several tasks is a
gang, and gets its own run.
"""

import contextlib
import shlex
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Any

import submitit
from submitit.core.utils import DelayedSubmission, JobPaths

from tokenmill.api.submitit.dependencies import CallDependency, resolve_dependency
from tokenmill.api.submitit.groups import CallGroup, gather, mark_pending
from tokenmill.api.submitit.jobs import PooledJob
from tokenmill.api.submitit.parameters import CallRequest, build_request, check_names, refuse
from tokenmill.base.internals import read_internal, require_internal
from tokenmill.errors import ConfigError, VersionError
from tokenmill.storage.sharing import make_private_file

PLUGIN_NAME = "tokenmill"
_PLUGIN_SITE = f"{PLUGIN_NAME}_site"

# If submitit no longer called these overrides, each call would become a SLURM job of its own.
require_internal("submitit.SlurmExecutor._internal_process_submissions", "submitit's executors")
require_internal("submitit.SlurmExecutor._internal_update_parameters", "submitit's executors")


class PoolingExecutor(submitit.SlurmExecutor):
    """A replacement for submitit's ``SlurmExecutor``, whose calls share the workers of a run."""

    job_class = PooledJob
    site = ""
    _accepted: CallGroup | None = None
    """The last group of calls whose request SLURM has accepted."""

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the executor without its last group, whose environment variables may hold secrets.

        An executor is pickled if a submitted call refers to it.
        """
        return vars(self) | {"_accepted": None}

    def _internal_update_parameters(self, **kwargs: Any) -> None:
        check_names(kwargs)
        super()._internal_update_parameters(**kwargs)

    def _internal_process_submissions(
        self, delayed_submissions: list[DelayedSubmission]
    ) -> list[submitit.Job[Any]]:
        request = build_request(self.parameters)
        python, *arguments = shlex.split(self.python)
        if arguments:
            raise refuse("python", "pass only the path of Python; configure a container in a site's file")
        if request.is_gang and 0 < request.max_parallel < len(delayed_submissions):
            raise refuse("array_parallelism", "omit it; each job with several tasks is queued separately")
        dependency = CallDependency()
        if request.dependency:
            dependency = resolve_dependency(request.dependency, str(self.folder))
        group = CallGroup(
            folder=str(self.folder),
            request=request,
            site=self.site,
            python="" if python == sys.executable else python,
            job_ids=self._store(delayed_submissions, request),
            array_size=len(delayed_submissions) if len(delayed_submissions) > 1 else 0,
            run_dependency=dependency.of_run,
            awaited=dependency.awaited,
        )
        job_ids = list(group.job_ids)  # the group may grow
        if request.is_gang:
            self._start_gangs(group)
        elif len(job_ids) == 1 and group == self._accepted:
            # SLURM has already accepted this request, so the call can wait for others to join it.
            gather(group)
        else:  # a new request goes to SLURM at once, so that submit raises the error for a wrong partition
            self._start(group)
        return [PooledJob(self.folder, job_id, range(request.num_tasks)) for job_id in job_ids]

    def _start_gangs(self, group: CallGroup) -> None:
        """Queue all gangs of a group, or none.

        After an error the caller gets no job objects, and so could not cancel those that were already queued.
        """
        with contextlib.ExitStack() as undo:
            for job_id in group.job_ids:
                self._start(replace(group, job_ids=[job_id]))
                undo.callback(PooledJob(self.folder, job_id).cancel, check=False)
            undo.pop_all()

    def _start(self, group: CallGroup) -> None:
        mark_pending(group, group.run_dir)
        group.start()
        self._accepted = group

    def _store(self, calls: list[DelayedSubmission], request: CallRequest) -> list[str]:
        """Pickle the calls and return their ids.

        The ids increase over time like SLURM's job ids, but are far larger.
        """
        number = str(time.time_ns())
        job_ids = [f"{number}_{index}" for index in range(len(calls))] if len(calls) > 1 else [number]
        for job_id, call in zip(job_ids, calls, strict=True):
            path = JobPaths(self.folder, job_id).submitted_pickle
            make_private_file(path)
            call.set_timeout(round(request.limit_seconds / 60), self.max_num_timeout)
            call.dump(path)
            size_gb = path.stat().st_size / 2**30
            if size_gb > self.max_pickle_size_gb:
                path.unlink()
                raise ConfigError(
                    "the function and its arguments are too large",
                    where="slurm_max_pickle_size_gb",
                    expected=f"at most {self.max_pickle_size_gb:g} GB",
                    got=f"{size_gb:.3g} GB",
                    fix="pass the path of a file instead of large data, or raise this limit",
                )
        return job_ids


class AutoExecutor(submitit.AutoExecutor):
    """submitit's ``AutoExecutor``, which uses tokenmill's runs instead of one SLURM job for each call.

    Args:
        folder: the folder for pickles and logs, as in submitit. The runs are in its subfolder ``runs``.
        cluster: ``slurm`` by default, if SLURM is installed. ``tokenmill`` means the same. Any other value is
            left to submitit's own executors.
        site: a site's name or file, for its account, container, packing and notifications.
        kwargs: as in submitit, such as ``slurm_max_num_timeout``.
    """

    def __init__(
        self, folder: str | Path, cluster: str | None = None, *, site: str = "", **kwargs: Any
    ) -> None:
        if site and cluster == PLUGIN_NAME:
            kwargs[_PLUGIN_SITE] = site
        super().__init__(folder, cluster or ("slurm" if site else None), **kwargs)
        submitit_executor = read_internal(self, "submitit.AutoExecutor._executor", "submitit's executors")
        if type(submitit_executor) is submitit.SlurmExecutor:
            pooling_executor = PoolingExecutor(
                folder,
                max_num_timeout=submitit_executor.max_num_timeout,
                max_pickle_size_gb=submitit_executor.max_pickle_size_gb,
                python=submitit_executor.python,
            )
            pooling_executor.site = site
            pooling_executor.parameters = self.parameters
            self._executor = pooling_executor


def build_for_plugin(folder: str | Path, frame: FrameType | None) -> PoolingExecutor:
    """Return the executor for a ``submitit.AutoExecutor`` that was created with ``cluster="tokenmill"``.

    submitit gives a plugin only the options with the plugin's own prefix, and silently drops options such as
    ``slurm_partition``. So this function finds the ``AutoExecutor`` among the callers of ``frame``, reads its
    arguments, and sets its cluster to ``slurm``.

    Raises:
        ConfigError: an argument with the prefix ``tokenmill_`` is unknown.
        VersionError: submitit builds its plugins in another way.
    """
    while frame and frame.f_code is not submitit.AutoExecutor.__init__.__code__:
        frame = frame.f_back
    if frame is None or not {"self", "kwargs"} <= frame.f_locals.keys():
        raise VersionError(
            "tokenmill's plugin cannot read the arguments of submitit.AutoExecutor",
            where=f"submitit {submitit.__version__}",
            fix="write `from tokenmill import submitit`, and omit the argument `cluster`",
        )
    arguments = dict(frame.f_locals["kwargs"])
    site = arguments.pop(_PLUGIN_SITE, "")
    slurm_arguments = {}
    for name, value in arguments.items():
        if name.startswith(f"{PLUGIN_NAME}_"):
            raise ConfigError(
                "unknown argument of AutoExecutor",
                where=name,
                expected=f"{_PLUGIN_SITE}, or an argument of SLURM's executor such as slurm_max_num_timeout",
            )
        if name.startswith("slurm_"):
            slurm_arguments[name.removeprefix("slurm_")] = value
    executor = PoolingExecutor(folder, **slurm_arguments)
    executor.site = site
    frame.f_locals["self"].cluster = "slurm"
    return executor
