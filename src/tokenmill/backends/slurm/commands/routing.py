"""The cluster of a job, a launch or a controller. A route is its name, or empty for the local cluster."""

import functools
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job, Resources

__all__: list[str] = []

_Method = TypeVar("_Method", bound=Callable[..., Any])
_Subject = TypeVar("_Subject", Launch, Job)


def find_route(subject: Launch | Job | Resources, site: Site) -> str:
    """Return a subject's route. A submitted launch stays where it is, even if the site was edited since."""
    if isinstance(subject, Launch):
        if intent := subject.folder.intent(subject.token):
            return str(intent.get("route", ""))
        subject = subject.asked
    return site.for_job(subject.resources if isinstance(subject, Job) else subject).cluster


def group_by_route(subjects: Iterable[_Subject], site: Site) -> dict[str, list[_Subject]]:
    """Return launches or jobs by their routes."""
    groups: dict[str, list[_Subject]] = {}
    for subject in subjects:
        groups.setdefault(find_route(subject, site), []).append(subject)
    return groups


def on_its_cluster(method: _Method) -> _Method:
    """Run a method of an executor on the cluster of the launch, job or resources among its arguments.

    A method without any is about controllers, and runs on theirs.
    """

    @functools.wraps(method)
    def routed(self: Any, *args: Any, **kwargs: Any) -> Any:
        given = (*args, *kwargs.values())
        subjects = [each for each in given if isinstance(each, Launch | Job | Resources)]
        route = find_route(subjects[0], self.site) if subjects else self.site.for_controller().cluster
        with on_cluster(route):
            return method(self, *args, **kwargs)

    return cast("_Method", routed)
