"""Find the cluster on which a job, a launch or a controller runs, for sites with several clusters.

The result is called a *route*: the cluster's name, or an empty string for the local cluster. The SLURM
executor decorates its methods with ``on_its_cluster`` to send their SLURM commands there.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job, Resources

_Method = TypeVar("_Method", bound=Callable[..., Any])
_Subject = TypeVar("_Subject", Launch, Job)


def find_route(subject: Launch | Job | Resources, site: Site) -> str:
    """Return the name of the cluster for a launch, a job or some resources, or "" if it is local.

    A submitted launch keeps its recorded cluster, even if the site was edited since.
    """
    if isinstance(subject, Launch):
        if intent := subject.folder.intent(subject.token):
            return str(intent.get("route", ""))
        subject = subject.asked
    return site.for_job(subject.resources if isinstance(subject, Job) else subject).cluster


def group_by_route(subjects: Iterable[_Subject], site: Site) -> dict[str, list[_Subject]]:
    """Group launches or jobs by the cluster that they run on."""
    groups: dict[str, list[_Subject]] = {}
    for subject in subjects:
        groups.setdefault(find_route(subject, site), []).append(subject)
    return groups


def on_its_cluster(method: _Method) -> _Method:
    """Decorate an executor method to run on the cluster of its launch, job or resources argument.

    A method without such an argument runs on the cluster of the site's controller jobs.
    """

    @functools.wraps(method)
    def routed(self: Any, *args: Any, **kwargs: Any) -> Any:
        arguments = (*args, *kwargs.values())
        subjects = [argument for argument in arguments if isinstance(argument, Launch | Job | Resources)]
        route = find_route(subjects[0], self.site) if subjects else self.site.for_controller().cluster
        with on_cluster(route):
            return method(self, *args, **kwargs)

    return cast("_Method", routed)
