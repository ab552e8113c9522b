"""Apply a command's ``sbatch`` options, such as ``--partition``, on top of a site.

``api.placement`` wraps the site with ``with_options``. As with ``sbatch``, an option applies to everything
that is submitted: CPU jobs, GPU jobs and controllers. The options are applied after a job's sections of the
site file, so the job keeps the sections' other values, such as modules and containers. A "flat" site is a
site with the sections for one kind of job already merged in.
"""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from typing import Any

from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import PARTITION_FACTS, DefaultSite, Site

_AS_FLAGS = ("reservation", "exclude", "nodelist", "begin", "mail_user", "mail_type", "exclusive")
"""The options that have no key in a site file, and so become sbatch flags."""
_NOT_FOR_CONTROLLERS = ("gpu_type", "nodelist", "exclusive", "mail_type", "begin")
"""Options that controller jobs ignore.

A controller must not hold the nodes that its jobs wait for, and its end is not worth a mail.
"""
_TIMES_OF_DAY = {"midnight": "00:00", "tomorrow": "00:00", "noon": "12:00"}


@dataclass(frozen=True, kw_only=True)
class _SiteWithOptions(Site):
    """A site that applies command-line options to the settings of every kind of job.

    The options are not a field of ``Site``, since no site file has them.
    """

    options: Mapping[str, str]
    site_class: type[Site]

    @property
    def is_default(self) -> bool:
        """Whether the underlying site is the default site."""
        return self._written.is_default

    @functools.cached_property
    def _written(self) -> Site:
        """The site as its file describes it, without the options."""
        return without_options(self)

    def for_kind(self, *, has_gpus: bool, section: str = "") -> Site:
        """Return the settings for one kind of job, with the command-line options applied."""
        skipped = () if has_gpus else ("gpu_type",)
        return self._override(self._written.for_kind(has_gpus=has_gpus, section=section), skipped)

    def for_controller(self) -> Site:
        """Return the settings for controller jobs, with the options that apply to them."""
        site = self._override(self._written.for_controller(), _NOT_FOR_CONTROLLERS)
        return replace(site, controllers=SiteSection(constraint=site.constraint or None))

    def _override(self, flat: Site, skipped: tuple[str, ...]) -> Site:
        """Apply the options to the settings of one kind of job, except for the options in ``skipped``."""
        # An empty option removes the site's own setting, and does so even if the option is skipped.
        options: dict[str, Any] = {
            name: value for name, value in self.options.items() if name not in skipped or not value
        }
        if "exclude" in options and flat.flags.get("exclude"):  # add to the site's excluded nodes
            options["exclude"] = f"{flat.flags['exclude']},{options['exclude']}"

        # An option replaces the site's flag of the same name, and becomes either a flag or a field.
        flags = {name: value for name, value in flat.flags.items() if name.replace("-", "_") not in options}
        flags |= {name.replace("_", "-"): options[name] for name in _AS_FLAGS if name in options}
        field_values = {name: value for name, value in options.items() if name not in _AS_FLAGS}

        # Another partition has other nodes and time limits.
        if "partition" in options:
            description = self._find_description(options["partition"], flat)
            field_values |= {name: getattr(description, name) for name in PARTITION_FACTS}
        return replace(flat, flags=flags, **field_values)

    def _find_description(self, partition: str, flat: Site) -> Site:
        """Return the settings of the site's section that describes a partition's nodes and time limits.

        If no section names the partition, the result leaves them unset, so that SLURM is queried. But if
        ``flat`` names no partition at all, its own description is kept.
        """
        for candidate in (flat, *self._written.job_sites()):
            if candidate.cluster == flat.cluster and _read_partition(candidate) == partition:
                return candidate
        return Site(name="") if _read_partition(flat) else flat


def _read_partition(flat: Site) -> object:
    """Return the partition of one kind of job. A flag takes precedence over the key ``partition``."""
    return flat.flags.get("partition", flat.partition)


def _read_fields(site: Site) -> dict[str, Any]:
    return {item.name: getattr(site, item.name) for item in fields(Site)}


def pin_time(text: str, now: datetime | None = None) -> str:
    """Convert a value of ``--begin`` to an absolute date, or return "" if it is not understood.

    A run submits jobs many times, and a relative time would delay each submission again.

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
            if time < now:  # that time of day has passed today
                time += timedelta(days=1)
        else:
            time = datetime.fromisoformat(text).astimezone()
    except (ValueError, OverflowError):
        return ""
    return time.strftime("%Y-%m-%dT%H:%M:%S")


def with_options(site: Site, options: Mapping[str, str]) -> Site:
    """Return a site whose jobs all have these options of ``sbatch``, whatever its sections and flags say."""
    if not options:
        return site
    site_class = DefaultSite if site.is_default else Site
    return _SiteWithOptions(**_read_fields(site), options=options, site_class=site_class)


def without_options(site: Site) -> Site:
    """Return a site as its file describes it, without the options that ``with_options`` has given to it."""
    return site.site_class(**_read_fields(site)) if isinstance(site, _SiteWithOptions) else site


def read_options(site: Site) -> Mapping[str, str]:
    """Return the options that ``with_options`` has given to a site."""
    return site.options if isinstance(site, _SiteWithOptions) else {}
