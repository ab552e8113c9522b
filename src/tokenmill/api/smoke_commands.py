"""``--smoke-test`` for the commands ``submit`` and ``map``.

Each test first makes all checks of a dry run on the real command. ``smoke.commands`` then runs the command in
a scratch folder, and the real run folder stays as it is.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.api.command_checks import build_check
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.mapping import MapRun, load_map, prepare_call, read_outcomes
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output, output_of_function, print_warning, show_smoke_report
from tokenmill.api.placement import PlacementOptions, find_unexported, make_executor, redactor_of, site_of
from tokenmill.api.smoke_guards import list_untouched_items, refuse_to_disturb_script
from tokenmill.backends.stopping import interruptible
from tokenmill.base.environment import variables
from tokenmill.errors import ItemError
from tokenmill.executors.sites.site import Site
from tokenmill.executors.sites.user_settings import list_shell_secrets
from tokenmill.mapping.command import CommandResult, ShellCommand
from tokenmill.mapping.command_check import CommandCheck
from tokenmill.smoke.commands import items, nodes
from tokenmill.smoke.commands.failures import find_failure
from tokenmill.smoke.commands.progress import list_lines, quote_lines
from tokenmill.smoke.commands.protection import SetAside
from tokenmill.smoke.commands.script import ScriptTest
from tokenmill.smoke.report import SmokeReport, begin_report
from tokenmill.smoke.scratch import scratch_folder

_NUM_SHOWN_LINES = 3
_MAX_SHOWN_CHARACTERS = 2000
_WITHHELD_ADVICE = (
    "as on the cluster, the command got only some of your shell's variables. If it needs another one, write "
    "NAME=$NAME before the command, or list the name under `environment` in the site's file. A secret "
    "belongs under `secrets`"
)


@dataclass(frozen=True)
class CommandTest:
    """The smoke test of one ``submit`` or ``map``.

    Its methods print the report, and then raise ``JobError`` if the test has found problems.
    """

    placement: PlacementOptions
    notify_options: NotifyOptions
    """Only checked, since a test sends nothing."""
    output: Output
    seconds: int | None
    """Duration of each start of the command. With None, the test decides."""

    def test_script(self, run: RecipeRun) -> None:
        """Test a submitted script on simulated nodes.

        Raises:
            ConfigError: the test could overwrite the files of a real run.
        """
        refuse_to_disturb_script(run)
        check = build_check(self.placement, is_real_run=False)
        check.check_submitted(run.recipe.jobs[0].config["command"])
        report = self._check_plan(run, check)
        if report.has_passed:
            site = site_of(make_executor(self.placement, only_look=True))
            with interruptible(), scratch_folder(report) as folder:
                ScriptTest(run.recipe, site, report, self.seconds or 0, self._announce).run(folder)
        show_smoke_report(report, self.output)

    def test_map(self, map_run: MapRun, command: ShellCommand) -> None:
        """Test a mapped command on a few of the items that the real map has not touched.

        Raises:
            ConfigError: there is no such item.
        """
        executor = make_executor(self.placement, only_look=True)
        untouched_items = list_untouched_items(map_run, executor)
        check = build_check(self.placement, is_real_run=False)
        check.check_shell_code(command.template.script)
        report = self._check_plan(prepare_call(map_run, executor, Output(quiet=True), may_write=False), check)
        if num_touched := len(map_run.items) - len(untouched_items):
            report.changes.append(f"items left out, since a real map has started them: {num_touched:,}")
        if report.has_passed:
            chosen_items = items.choose_items(untouched_items)
            with interruptible(), scratch_folder(report) as folder:
                self._run_items(map_run, command, chosen_items, storage.join(folder, "run"), report)
        show_smoke_report(report, self.output)

    def _check_plan(self, run: RecipeRun, check: CommandCheck) -> SmokeReport:
        """Make a dry run of the real command, and return a report with its result and that of ``check``."""
        no_output = output_of_function(quiet=True)
        run = replace(run, is_smoke_test=True)
        plan = start_run(run, RunMode(dry_run=True), self.placement, self.notify_options, no_output)
        assert plan is not None
        report = begin_report(plan.summary)
        report.warnings += dict.fromkeys(check.warnings)
        report.warnings += [
            f"not checked before the start: {text}" for text in dict.fromkeys(check.unchecked)
        ]
        return report

    def _run_items(
        self,
        map_run: MapRun,
        command: ShellCommand,
        chosen_items: Sequence[Sequence[str]],
        run_url: str,
        report: SmokeReport,
    ) -> None:
        # Store a map of a few items. The real map's flags are among its overrides already.
        executor = make_executor(self.placement, only_look=True)
        options = replace(map_run.options, batch_size=1, flags=(), overrides=map_run.overrides)
        test_run = load_map(command, chosen_items, run_url, self.placement, options)
        recipe = prepare_call(test_run, executor, Output(quiet=True), may_write=True).recipe
        resources = recipe.jobs[0].resources
        site = site_of(executor).for_job(resources)

        # Run them, and report the outcome of each.
        withheld = _list_withheld_variables(site) if executor.queues else set()
        seconds = self.seconds or items.MAX_ITEM_SECONDS
        absent_paths = [
            [path for path in command.list_item_paths(item).own if not os.path.lexists(path)]
            for item in chosen_items
        ]
        aside = SetAside(os.getcwd())
        folder = items.run_items(recipe, run_url, site, seconds, self._announce, withheld)
        for index, outcome in enumerate(read_outcomes(test_run)):
            text = command.template.show(chosen_items[index])
            items.report_restart(report, folder, index, text)
            if not isinstance(outcome, ItemError):
                report.shown.append(f"`{text}` succeeded:\n{_quote_result(outcome, run_url)}")
            elif outcome.has_run:
                failure = find_failure(outcome.what, outcome.traceback)
                failure.add_to_report(report, site, has_gpus=resources.gpus > 0)
            else:
                report.add_incomplete(f"`{text}` did not finish. --smoke-seconds N gives it more time")
                # The real map might take a half-written file for a whole one.
                for path in filter(os.path.isfile, absent_paths[index]):
                    aside.move(path)

        if aside.paths:
            report.changes.append(
                f"files of unfinished items were moved to {aside.folder}: {', '.join(aside.paths)}"
            )
        report.changes.append(f"{len(chosen_items)} of {len(map_run.items):,} items, on this machine")
        if withheld and not report.has_passed:
            report.warnings.append(_WITHHELD_ADVICE)
        if len(chosen_items) < len(map_run.items):
            report.not_shown.append("the other items")
        if resources.gpus:
            report.not_shown.append("the command on a GPU")
        nodes.report_limits(report, site)

    def _announce(self, line: str) -> None:
        if not (self.output.quiet or self.output.json):
            print_warning(f"smoke test: {line}")


def _list_withheld_variables(site: Site) -> set[str]:
    """Return the variables of this shell that a map's tasks do not get on the cluster.

    A site's setup or container may set any variable. The test uses neither, so the shell stands in for them.
    """
    if site.setup or site.container:
        return set()
    return find_unexported(site, set(variables())) - set(list_shell_secrets(site))


def _quote_result(outcome: tuple[object, ...], run_url: str) -> str:
    """Return the first lines of a successful command's output, with secrets redacted."""
    blocks = CommandResult._make(outcome).read_stdout(run_url)
    first_block = next(filter(None, blocks), b"").decode(errors="replace")
    # Redact before cutting, because half of a secret would not be recognized.
    beginning = redactor_of(run_url).text(first_block)[:_MAX_SHOWN_CHARACTERS]
    return quote_lines(list_lines(beginning)[:_NUM_SHOWN_LINES])
