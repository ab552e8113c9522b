"""A scheduler for pytest-xdist that keeps each worker in one area of the tests for as long as it can.

Tests of one area share what a process prepares once: lazy imports, loaded kernels, pools of ranks, servers
and trained models. With files dealt out in turn, every worker would prepare all of that.
"""

from collections import Counter

from xdist.scheduler import LoadFileScheduling

_MODELS = {
    "alignment",
    "doctor",
    "evaluation",
    "inference",
    "kernels",
    "models",
    "parallel",
    "serving",
    "training",
}
_DATA = {"data", "encoders", "native", "recipes", "tokens"}


def area_of(path):
    """The area of a test file, or of a module with examples."""
    package = path.removeprefix("src/tokenmill/").removeprefix("tests/").partition("/")[0]
    if package in _MODELS:
        return "models"
    return "data" if package in _DATA else "runs"


class AreaScheduling(LoadFileScheduling):
    """Deals out whole files. A worker whose area is finished joins the one with the fewest workers."""

    def __init__(self, config, log):
        super().__init__(config, log)
        self._areas = {}

    def _assign_work_unit(self, node):
        first_files = {area_of(path): path for path in reversed(self.workqueue)}
        if self._areas.get(node) not in first_files:
            workers = Counter(self._areas.values())
            files = Counter(map(area_of, self.workqueue))
            self._areas[node] = min(first_files, key=lambda area: (workers[area], -files[area]))
        self.workqueue.move_to_end(first_files[self._areas[node]], last=False)
        super()._assign_work_unit(node)
