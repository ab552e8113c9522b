"""A site with ``--partition`` and the other options of ``sbatch`` that a command was given.

As with ``sbatch``, an option holds for all that is submitted: CPU jobs, GPU jobs and controllers. It is
applied after a job's sections, so the job keeps their other values, such as modules and containers.
"""

import functools
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import PARTITION_FACTS, Site

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class _SiteWithOptions(Site):
    """A site whose flat sites have the options. They are no field of ``Site``, since no file has them."""

    options: Mapping[str, str]

    @functools.cached_property
    def _written(self) -> Site:
        return Site(**_read_fields(self))

    def for_kind(self, *, has_gpus: bool, section: str = "") -> Site:
        """As ``Site.for_kind``."""
        return self._override(self._written.for_kind(has_gpus=has_gpus, section=section))

    def for_controller(self) -> Site:
        """As ``Site.for_controller``."""
        site = self._override(self._written.for_controller())
        return replace(site, controllers=SiteSection(constraint=site.constraint or None))

    def _override(self, flat: Site) -> Site:
        values: dict[str, Any] = dict(self.options)
        flags = {name: value for name, value in flat.flags.items() if name not in values}
        if "reservation" in values:  # a site has no key for it
            flags["reservation"] = values.pop("reservation")
        if "partition" in values:
            source = self._find_description(values["partition"], flat)
            values |= {name: getattr(source, name) for name in PARTITION_FACTS}
        return replace(flat, flags=flags, **values)

    def _find_description(self, partition: str, flat: Site) -> Site:
        """Return the flat site that states the nodes and time limits of a partition; else SLURM is asked."""
        for each in (flat, *self._written.job_sites()):
            if (each.cluster, each.flags.get("partition", each.partition)) == (flat.cluster, partition):
                return each
        return Site(name="") if flat.flags.get("partition", flat.partition) else flat


def _read_fields(site: Site) -> dict[str, Any]:
    return {item.name: getattr(site, item.name) for item in fields(Site)}


def with_options(site: Site, options: Mapping[str, str]) -> Site:
    """Return a site whose jobs all have these options of ``sbatch``, whatever its sections and flags say."""
    return _SiteWithOptions(**_read_fields(site), options=options) if options else site


def read_options(site: Site) -> Mapping[str, str]:
    """Return the options that ``with_options`` has given to a site."""
    return site.options if isinstance(site, _SiteWithOptions) else {}
