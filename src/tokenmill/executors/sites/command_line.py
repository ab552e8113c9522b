"""A site with ``--partition`` and the other options of ``sbatch`` that a command was given.

As with ``sbatch``, an option holds for all that is submitted: CPU jobs, GPU jobs and controllers. It is
applied after a job's sections, so the job keeps their other values, such as modules and containers.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from typing import Any

from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import PARTITION_FACTS, DefaultSite, Site

__all__: list[str] = []

_AS_FLAGS = ("reservation", "exclude", "nodelist", "begin", "mail_user", "mail_type", "exclusive")
"""The options for which a site has no key."""
_NOT_FOR_CONTROLLERS = ("gpu_type", "nodelist", "exclusive", "mail_type", "begin")
"""A controller must not hold the nodes that its jobs wait for, and its end is no news."""
_TIMES_OF_DAY = {"midnight": "00:00", "tomorrow": "00:00", "noon": "12:00"}


@dataclass(frozen=True, kw_only=True)
class _SiteWithOptions(Site):
    """A site whose flat sites have the options. They are no field of ``Site``, since no file has them."""

    options: Mapping[str, str]
    site_class: type[Site]

    @property
    def is_default(self) -> bool:
        """As ``Site.is_default``."""
        return self._written.is_default

    @functools.cached_property
    def _written(self) -> Site:
        return self.site_class(**_read_fields(self))

    def for_kind(self, *, has_gpus: bool, section: str = "") -> Site:
        """As ``Site.for_kind``."""
        return self._override(
            self._written.for_kind(has_gpus=has_gpus, section=section), () if has_gpus else ("gpu_type",)
        )

    def for_controller(self) -> Site:
        """As ``Site.for_controller``."""
        site = self._override(self._written.for_controller(), _NOT_FOR_CONTROLLERS)
        return replace(site, controllers=SiteSection(constraint=site.constraint or None))

    def _override(self, flat: Site, skipped: tuple[str, ...]) -> Site:
        values: dict[str, Any] = {
            name: value for name, value in self.options.items() if name not in skipped or not value
        }
        if "exclude" in values and flat.flags.get("exclude"):  # the site's bad nodes stay bad
            values["exclude"] = f"{flat.flags['exclude']},{values['exclude']}"
        flags = {name: value for name, value in flat.flags.items() if name.replace("-", "_") not in values}
        flags |= {name.replace("_", "-"): values.pop(name) for name in _AS_FLAGS if name in values}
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


def pin_time(text: str, now: datetime | None = None) -> str:
    """Return a value of ``--begin`` as a date; empty if it is not understood.

    A run submits many times, and a relative time would delay each submission anew.

    >>> [pin_time(text, datetime(2030, 1, 1, 17)) for text in ("16:00", "now+2hours", "now+90", "25:00")]
    ['2030-01-02T16:00:00', '2030-01-01T19:00:00', '2030-01-01T17:01:30', '']
    """
    now = now or datetime.now().astimezone().replace(tzinfo=None)  # sbatch reads local time
    text = _TIMES_OF_DAY.get(text, text)
    try:
        if match := re.fullmatch(r"now(?:\+(\d+)(?:(second|minute|hour|day|week)s?)?)?", text):
            time = now + timedelta(**{f"{match[2] or 'second'}s": int(match[1] or 0)})
        elif match := re.fullmatch(r"(\d\d?):(\d\d)(?::(\d\d))?", text):
            time = now.replace(hour=int(match[1]), minute=int(match[2]), second=int(match[3] or 0))
            time += timedelta(days=1 if time < now else 0)
        else:
            time = datetime.fromisoformat(text).astimezone()
    except (ValueError, OverflowError):
        return ""
    return time.strftime("%Y-%m-%dT%H:%M:%S")


def with_options(site: Site, options: Mapping[str, str]) -> Site:
    """Return a site whose jobs all have these options of ``sbatch``, whatever its sections and flags say."""
    site_class = DefaultSite if site.is_default else Site
    return _SiteWithOptions(**_read_fields(site), options=options, site_class=site_class) if options else site


def read_options(site: Site) -> Mapping[str, str]:
    """Return the options that ``with_options`` has given to a site."""
    return site.options if isinstance(site, _SiteWithOptions) else {}
