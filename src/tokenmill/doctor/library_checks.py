"""Check the kernels of third-party libraries on this rank's GPU.

These are the same checks that a job makes before it uses such a kernel (see ``kernels.libraries.checks``).
``doctor.rank`` runs all of them.
"""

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

LIBRARIES: tuple[Callable[[torch.device], Sequence[LibraryCheck]], ...] = (
    flash_checks,
    gated_delta_checks,
    ssd_checks,
    fp8_checks,
    grouped_mm_checks,
    wide_checks,
    adamw_checks,
)
"""One function per library, which returns that library's checks for a GPU.

A function returns no checks if its library is not installed or does not support the GPU.
"""


def check_libraries(journal: CheckJournal, device: torch.device) -> None:
    """Compare each library kernel that a job could use on this GPU with its reference."""
    for list_checks in LIBRARIES:
        for check in list_checks(device):
            with journal.check(f"library/{check.name}") as result:
                result.update(error=error_of(measure_deviation(check, device)), tolerance=check.tolerance)
