"""The smoke test of ``tokenmill submit``: start a script, send the time limit's signal, and restart it.

Only the script knows whether it has resumed. So the report gives the evidence, which is the checkpoints that
it wrote and the step numbers that it printed, and says when that is not enough.
"""

import functools
import os
import shlex
import signal
from collections.abc import Callable
from dataclasses import replace

from tokenmill.config.values import build
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.restarts import fill_arguments, find_checkpoint
from tokenmill.mapping.script import ScriptConfig
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.smoke.capacity import fits_here
from tokenmill.smoke.commands import nodes
from tokenmill.smoke.commands.failures import CommandFailure
from tokenmill.smoke.commands.leftovers import list_leftovers, record_leftovers
from tokenmill.smoke.commands.progress import compare_outputs, list_lines, quote_lines, quote_restart
from tokenmill.smoke.commands.protection import BACKUP_PREFIX, SetAside, WeightsBackup
from tokenmill.smoke.commands.size import ScriptSize, choose_small_size, find_full_size, resize_job
from tokenmill.smoke.commands.start import HANG_SECONDS, ScriptStart, estimate_slowdown, run_start
from tokenmill.smoke.commands.written_files import FileSearch, FileTimes
from tokenmill.smoke.report import SmokeReport

_USUAL_START_SECONDS = 60.0
"""Duration of a start that shows no progress, unless the imports need more time on a busy machine."""
_MAX_START_SECONDS = 300.0
_IMPORT_SECONDS = 20.0
"""Time that a rank gets for importing its framework, if it has a core to itself."""
_MAX_NAMED_FILES = 5
_NUM_LAST_LINES = 4
_LONGER = "--smoke-seconds N lets each start run for N seconds"


class ScriptTest:
    """The smoke test of a recipe whose only job is a script.

    Args:
        recipe: the recipe at its full size.
        site: the settings of the cluster.
        report: receives the findings.
        seconds: duration of each start, or 0 to decide by the script's progress.
        announce: is called with a line about each stage of the test.
    """

    def __init__(
        self,
        recipe: Recipe,
        site: Site,
        report: SmokeReport,
        seconds: float,
        announce: Callable[[str], object],
    ) -> None:
        self._recipe = recipe
        self._job = recipe.jobs[0]
        self._config = build(ScriptConfig, self._job.config, self._job.name)
        self._site = site.for_job(self._job.resources)
        self._report = report
        self._seconds = seconds
        self._announce = announce
        self._search = FileSearch(self._config)
        self._full_size = find_full_size(self._job, self._site)

    def run(self, folder: str) -> None:
        """Run the test, with its run folders in ``folder``."""
        files_before = self._search.read_times()
        size = choose_small_size(self._job, self._full_size)
        if not fits_here(size.num_ranks):
            self._report.problems.append(
                f"nothing ran, since the shell script fixes {size}, which is too much for this machine\n"
                "leave these counts out, since tokenmill gives them to the launcher"
            )
            return
        if weights := self._search.select_output_weights(files_before):
            raise ConfigError(
                "the smoke test would overwrite the weights in the script's output folder",
                where=_name_files(weights),
                fix="point the script at another output folder for the test",
            )
        # Other weights are no reason to refuse, since they are usually the script's input.
        named = self._search.select_named_weights(files_before)
        protected = dict.fromkeys([*named, *self._search.select_checkpoints(sorted(files_before))])
        backup = WeightsBackup(self._config.working_dir, protected, folder)
        if uncopied := [path for path in named if path in backup.uncopied]:
            self._announce(f"these weights get no backup, since they are too large: {_name_files(uncopied)}")
        unused_outputs = self._search.list_unused_outputs()
        earlier_matches = self._search.list_matches()
        leftovers = list_leftovers(self._config)
        try:
            self._test_sizes(size, folder)
        finally:
            self._set_aside(self._search.list_own_checkpoints(unused_outputs, earlier_matches))
            self._keep_changed_weights(backup, leftovers)
            changed = self._search.list_changed(files_before)
            record_leftovers(self._config, self._search.select_checkpoints(changed))
        self._report_files(files_before, backup)

    def _test_sizes(self, size: ScriptSize, folder: str) -> None:
        """Test the script at a small size, and at its full size if it seems to need that."""
        size_failure = self._test_at_size(size, os.path.join(folder, "run"))
        # Some scripts insist on their real size, as Lightning does with `devices=8`.
        if size_failure and fits_here(self._full_size.num_ranks):
            self._announce("the script seems to need its real number of ranks")
            size = self._full_size
            self._test_at_size(size, os.path.join(folder, "full-size-run"))
        elif size_failure:
            self._report.add_incomplete(
                f"the script seems to need {self._full_size}, which is too much for this machine. "
                f"Let it read its size from WORLD_SIZE or SLURM's variables; {size_failure}"
            )
        self._report_size(size)

    def _set_aside(self, own_checkpoints: list[str]) -> None:
        """Move the test's checkpoints out of the real run's way."""
        aside = SetAside(self._config.working_dir)
        for path in own_checkpoints:
            aside.move(path)
        if aside.paths:
            self._report.changes.append(
                f"the test's checkpoints were moved to {aside.folder}: {_name_files(aside.paths)}"
            )

    def _keep_changed_weights(self, backup: WeightsBackup, leftovers: list[str]) -> None:
        """Keep the copies of changed weights, and fail unless they are ``leftovers`` of earlier tests."""
        earlier = SetAside(self._config.working_dir, BACKUP_PREFIX)
        changed = backup.keep_changed(earlier)
        if not changed:
            return
        finding = (
            "the script or another job has OVERWRITTEN or DELETED these weights: "
            f"{_name_files(changed)}. Their earlier versions are in {earlier.folder}"
        )
        of_tests = {os.path.realpath(os.path.join(self._config.working_dir, path)) for path in leftovers}
        if of_tests.issuperset(changed):
            self._report.warnings.append(finding)
        else:
            self._report.problems.append(
                f"{finding}\nif the script saves there, move them back, and let it save elsewhere"
            )

    def _report_files(self, files_before: FileTimes, backup: WeightsBackup) -> None:
        """Report the files that still differ from those before the test."""
        changed = self._search.list_changed(files_before)
        if new_files := [path for path in changed if path not in files_before]:
            self._report.shown.append(f"these files are new since the test began: {_name_files(new_files)}")
        if leftovers := self._search.select_checkpoints(new_files):
            self._report.warnings.append(
                "delete these weights before the real run, unless another job wrote them: "
                f"{_name_files(leftovers)}"
            )
        altered = [path for path in changed if path in files_before] + self._search.list_deleted(files_before)
        if lost := [path for path in altered if path in backup.uncopied]:
            self._report.problems.append(
                "the script or another job has OVERWRITTEN or DELETED weights that have no backup: "
                f"{_name_files(lost)}\nif the script saves there, restore or delete them before the real run"
            )
        weights = self._search.select_checkpoints(altered)
        if others := [path for path in altered if path not in weights]:
            self._report.warnings.append(
                f"the script or another job has changed or deleted these files: {_name_files(others)}"
            )

    def _test_at_size(self, size: ScriptSize, run_url: str) -> CommandFailure | None:
        """Test the script at one size. A failure that the size may have caused is returned, not reported."""
        recipe = replace(self._recipe, jobs=(resize_job(self._job, size),))
        cluster = nodes.SimulatedNodes(recipe, run_url, self._site, size.num_nodes)
        import_seconds = _IMPORT_SECONDS * estimate_slowdown(size.num_ranks)
        max_seconds = self._seconds or min(max(_USUAL_START_SECONDS, import_seconds), _MAX_START_SECONDS)
        start = functools.partial(
            run_start, cluster, self._search, max_seconds=max_seconds, waits_fully=bool(self._seconds)
        )

        # 1. The first start ends with the time limit, unless the script ends or hangs before.
        self._announce(f"starting the script on {size}, for at most {max_seconds:.0f} s")
        first = start(is_restart=False)
        if first.failure and first.failure.may_need_full_size and size != self._full_size:
            return first.failure
        if not self._report_first_start(first, size):
            return None
        if self._job.resources.max_lost <= 1:
            self._report.shown.append("no restart was tried, because of --max-restarts 0")
            return None

        # 2. The restart runs until it has shown where it continues.
        arguments = self._find_restart_arguments()
        self._announce(f"the time limit came after {first.seconds:.0f} s; restarting the script")
        second = start(is_restart=True)
        self._report_restart(first, second, arguments)
        return None

    def _find_restart_arguments(self) -> list[str]:
        """Return the arguments that a restart would get now."""
        config = self._config
        if not config.checkpoint:
            return list(config.on_restart)
        path = find_checkpoint(config.checkpoint, config.working_dir)
        return fill_arguments(config.on_restart, path) if path else []

    def _report_first_start(self, start: ScriptStart, size: ScriptSize) -> bool:
        """Report the first start, and return whether it has reached the time limit, so a restart follows."""
        report = self._report
        if self._report_failure(start, "the script"):
            return False
        if start.is_finished:
            report.shown.append(f"the script ran to its end on {size}:\n{_quote_end(start)}")
            report.not_shown.append("a restart, since the script finished before the test's time limit")
            return False
        report.shown.append(f"the script ran on {size} for {start.seconds:.0f} s without an error")
        notice = self._job.resources.notice.number
        signal_name = signal.Signals(notice or signal.SIGTERM).name
        if start.was_killed:
            report.warnings.append(
                f"the script was killed, since it ran on for {nodes.KILL_WAIT_SECONDS:g} s after SIGTERM"
            )
        elif start.has_requeued:
            report.shown.append(f"it got {signal_name} for its time limit, and called `scontrol requeue`")
        else:
            report.shown.append(f"it got {signal_name} for its time limit, and ended")
        if start.checkpoints:
            report.shown.append(f"it saved {_name_files(start.checkpoints)}")
        return True

    def _report_failure(self, start: ScriptStart, subject: str) -> bool:
        """Report an error or a hang, and return whether there was one."""
        if start.failure:
            failure = replace(start.failure, summary=f"in {subject}, {start.failure.summary}")
            failure.add_to_report(self._report, self._site, has_gpus=self._job.resources.mean_gpus > 0)
        elif start.is_hung:
            self._report.problems.append(
                f"{subject} hangs: for {HANG_SECONDS:g} s it has printed, written and computed nothing. "
                f"Its output ends with:\n{_quote_end(start)}\n"
                f"check that all ranks make the same collective calls; if it only waits, {_LONGER}"
            )
        return bool(start.failure or start.is_hung)

    def _report_restart(self, first: ScriptStart, second: ScriptStart, arguments: list[str]) -> None:
        report = self._report
        restart = f"the restart with `{shlex.join(arguments)}`" if arguments else "the restart"
        if second.failure and second.failure.lacks_file and arguments and not first.checkpoints:
            report.add_incomplete(
                f"{restart} failed, probably because nothing was saved yet. Add --checkpoint PATH, so that "
                f"an early restart gets no arguments. To reach a checkpoint, {_LONGER}; {second.failure}"
            )
            return
        if self._report_failure(second, restart):
            return
        outcome = "to its end" if second.is_finished else "without an error"
        report.shown.append(f"{restart} ran {outcome}\n{quote_restart(first.output, second.output)}")
        if self._config.checkpoint and not arguments:
            report.warnings.append(
                f"nothing matched --checkpoint {self._config.checkpoint}, so --on-restart was not tested"
            )
        self._report_continuation(first, second)

    def _report_continuation(self, first: ScriptStart, second: ScriptStart) -> None:
        """Report whether the script has continued. It is a problem if it has certainly lost saved work."""
        report = self._report
        comparison = compare_outputs(first.output, second.output)
        notice = self._job.resources.notice.number
        has_died_of_notice = notice not in (0, signal.SIGTERM) and -notice in first.exit_codes
        if comparison.verdict == "continued":
            report.shown.append(f"the script CONTINUED: {comparison.evidence}")
        elif has_died_of_notice and first.has_progress and not first.checkpoints:
            name = signal.Signals(notice).name
            report.problems.append(
                f"the script died of {name}, which --signal asks for, and saved nothing\n"
                f"save in a handler of {name}, or remove --signal"
            )
        elif comparison.verdict == "unknown":
            report.add_incomplete(
                f"the test CANNOT SHOW whether the script continued: {comparison.evidence}. "
                f"Print lines such as `step 12`. If the script starts slowly, {_LONGER}"
            )
        elif first.checkpoints:
            report.problems.append(
                f"the script saved {_name_files(first.checkpoints)}, but STARTED OVER: "
                f"{comparison.evidence}\n"
                "check --on-restart and --checkpoint, and that the script restores its step count; "
                "if it needs no restart, add --max-restarts 0"
            )
        else:
            report.add_incomplete(
                f"the script STARTED OVER: {comparison.evidence}. No checkpoint was found after "
                f"{first.seconds:.0f} s and the signal. If it saves later, {_LONGER}"
            )

    def _report_size(self, size: ScriptSize) -> None:
        """Report how the test differs from the real run, and what it therefore cannot show."""
        report = self._report
        has_gpus = self._job.resources.mean_gpus > 0
        report.changes.append(f"{size}, simulated on this machine" + (" without GPUs" if has_gpus else ""))
        if size != self._full_size:
            report.changes[-1] += f", in place of {self._full_size}"
            report.not_shown.append(f"the script on all {self._full_size.num_ranks} ranks")
        if has_gpus:
            report.not_shown.append("CUDA, NCCL and the memory of the GPUs")
        if self._full_size.num_nodes > 1:
            report.not_shown.append("the network between the nodes")
        nodes.report_limits(report, self._site)


def _quote_end(start: ScriptStart) -> str:
    return quote_lines(list_lines(start.output)[-_NUM_LAST_LINES:])


def _name_files(paths: list[str]) -> str:
    more = f" and {len(paths) - _MAX_NAMED_FILES:,} more" if len(paths) > _MAX_NAMED_FILES else ""
    return ", ".join(paths[:_MAX_NAMED_FILES]) + more
