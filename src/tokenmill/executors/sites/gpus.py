"""Find the hardware description of the GPUs that a job gets on a site.

A site's key ``hardware`` holds for the partition, GPU type and constraint next to which it is written. A job
may ask for others, through its section or through options such as ``--constraint``. For example::

    gpu_jobs: {constraint: gpu, hardware: a100-40gb}
    sections:
      large: {constraint: gpu&hbm80g, hardware: a100}

    the job asks for          its hardware is
    nothing else              a100-40gb
    --gpu-type a100           a100-40gb, which is a variant of that type
    --constraint gpu&hbm80g   a100, as the section says
    --gpu-type h200           h200, which is the name of a hardware file
    --gpu-type v100           unknown, so a100-40gb is assumed

``api.hardware`` calls this module, and loads the descriptions.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import NamedTuple

from tokenmill.executors.sites.command_line import without_options
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Resources


class HardwareName(NamedTuple):
    """The name or file of a hardware description. It is empty if the site gives no hint."""

    name: str
    is_assumed: bool
    """Whether the job asks for GPUs that the site does not describe."""


@dataclass(frozen=True, kw_only=True)
class _GpuRequest:
    """The settings by which SLURM chooses a job's GPUs."""

    cluster: str
    partition: str
    gpu_type: str
    features: frozenset[str]


def _read_request(flat: Site) -> _GpuRequest:
    """Return the request of one kind of job. A flag takes precedence over the key of the same name."""
    return _GpuRequest(
        cluster=flat.cluster,
        partition=str(flat.flags.get("partition", flat.partition)),
        gpu_type=flat.gpu_type.lower(),
        features=_split_features(str(flat.flags.get("constraint", flat.constraint))),
    )


def _split_features(constraint: str) -> frozenset[str]:
    """Return the features that a constraint joins with "&". Alternatives such as a|b stay one feature."""
    return frozenset(constraint.lower().split("&")) - {""}


def name_requested_gpu(gpu_type: str, constraint: str, known_names: Collection[str]) -> str:
    """Return the hardware description that has the name of a GPU type or of a required feature, or "".

    >>> name_requested_gpu("", "A100&ib", ["a100"]), name_requested_gpu("", "a100|h100", ["a100"])
    ('a100', '')
    """
    names = [gpu_type.lower()] if gpu_type else sorted(_split_features(constraint))
    return next((name for name in names if name != "cpu" and name in known_names), "")


def find_hardware_name(site: Site, resources: Resources, known_names: Collection[str]) -> HardwareName:
    """Return the hardware of a GPU job. ``known_names`` are the names of all hardware files."""
    flat = site.for_job(resources)
    request = _read_request(flat)
    part_constraint = next((part.constraint for part in resources.parts if part.gpus), "")
    if part_constraint:
        request = replace(request, features=_split_features(part_constraint))

    # Take the description that says most about the request. Among equals, the first one is the job's own.
    matching = [
        (described, name)
        for described, name in _list_descriptions(without_options(site), resources.section)
        if _is_described(request, described, name, known_names)
    ]
    if matching:
        _, name = max(matching, key=lambda match: len(match[0].features) + bool(match[0].gpu_type))
        return HardwareName(name, is_assumed=False)
    requested_name = name_requested_gpu(request.gpu_type, "&".join(request.features), known_names)
    if requested_name:
        return HardwareName(requested_name, is_assumed=False)
    return HardwareName(flat.hardware, is_assumed=True)


def _list_descriptions(site: Site, own_section: str) -> Iterator[tuple[_GpuRequest, str]]:
    """Yield each ``hardware`` of a site with the request for which it holds, the job's own section first."""
    for section in dict.fromkeys([own_section, "", *site.sections]):
        flat = site.for_kind(has_gpus=True, section=section)
        name = site.sections[section].hardware if section else flat.hardware
        if name:
            yield _read_request(flat), name


def _is_described(
    request: _GpuRequest, described: _GpuRequest, name: str, known_names: Collection[str]
) -> bool:
    """Return whether a request gets GPUs of the hardware ``name``, which the request ``described`` gets."""
    is_same_place = request.cluster == described.cluster and described.partition in ("", request.partition)
    if not is_same_place or not described.features <= request.features:
        return False
    if described.gpu_type:
        return request.gpu_type == described.gpu_type
    # The request may add a GPU type, or a feature that names one. That type must be the described GPU, as
    # a100 is for a100-40gb, and mi250 for mi250x.
    added_features = "&".join(request.features - described.features)
    added_type = request.gpu_type or name_requested_gpu("", added_features, known_names)
    return PurePath(name).stem.lower().startswith(added_type)
