"""The checks that jobs make before they use a library's kernel; see ``kernels.libraries.checks``."""

from collections.abc import Callable, Sequence

import torch

from tokenmill.doctor.journal import CheckJournal, error_of
from tokenmill.kernels.adamw import adamw_checks
from tokenmill.kernels.gated_delta import gated_delta_checks
from tokenmill.kernels.grouped_mm import grouped_mm_checks
from tokenmill.kernels.libraries.checks import LibraryCheck, measure_deviation
from tokenmill.kernels.libraries.flash_versions import flash_checks
from tokenmill.kernels.matmuls.fp8 import fp8_checks
from tokenmill.kernels.matmuls.wide import wide_checks
from tokenmill.kernels.ssd import ssd_checks

__all__ = ["check_libraries"]

LIBRARIES: tuple[Callable[[torch.device], Sequence[LibraryCheck]], ...] = (
    flash_checks,
    gated_delta_checks,
    ssd_checks,
    fp8_checks,
    grouped_mm_checks,
    wide_checks,
    adamw_checks,
)
"""Each row returns its checks for a GPU: none if the library is not installed or not made for that GPU."""


def check_libraries(journal: CheckJournal, device: torch.device) -> None:
    """Compare the kernels of all libraries that a job could use on a GPU."""
    for list_checks in LIBRARIES:
        for check in list_checks(device):
            with journal.check(f"library/{check.name}") as result:
                result.update(error=error_of(measure_deviation(check, device)), tolerance=check.tolerance)
