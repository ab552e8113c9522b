"""Sets up the check of a command of ``submit`` or ``map`` for an executor, and prints its findings."""

from tokenmill.api.flags import print_note
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions, make_executor, site_of
from tokenmill.mapping.command_check import CommandCheck, start_check


def build_check(placement: PlacementOptions, *, is_real_run: bool) -> CommandCheck:
    """Return the check for a command that runs with this placement."""
    executor = make_executor(placement, only_look=True)
    return start_check(
        site_of(executor),
        waits_for_jobs=bool(placement.dependency),
        queues=executor.queues,
        is_real_run=is_real_run,
    )


def print_findings(check: CommandCheck, *, is_quiet: bool) -> None:
    """Print a check's warnings, and in a dry run also the parts that it could not check."""
    for text in dict.fromkeys(check.warnings):
        print_warning(f"warning: {text}")
    if check.is_real_run or is_quiet:
        return
    for text in dict.fromkeys(check.unchecked):
        print_note(f"not checked: {text}")
