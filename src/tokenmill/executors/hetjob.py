"""Gangs whose ranks ask for different things: one SLURM job of several components, ranks numbered through.

#SBATCH ...part 0...        srun --het-group=0 --ntasks=1 ... worker
#SBATCH hetjob               :   --het-group=1 --ntasks=4 ... worker
#SBATCH ...part 1...
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.executors.job import Part, Resources
from tokenmill.executors.site import Site
from tokenmill.executors.site_flags import Flags, flags_of, header_line, with_site

_OF_THE_WHOLE = ("comment", "dependency", "export", "job-name", "kill-on-invalid-dep", "open-mode", "output")
"""Flags that the first component says for all."""


def parts_of(resources: Resources) -> tuple[Part, ...]:
    """The parts of a gang; one if all ranks are alike."""
    if resources.parts:
        return resources.parts
    return (
        Part(
            ranks=max(1, resources.tasks),
            cpus=resources.cpus,
            gpus=resources.gpus,
            memory_bytes=resources.memory_bytes,
        ),
    )


def size_flags(part: Part, site: Site) -> dict[str, str]:
    """What a part asks of SLURM, apart from cores, memory and GPUs per rank."""
    return {
        "ntasks": str(part.ranks),
        "partition": site.gpu_partition if part.gpus and site.gpu_partition else site.partition,
        "constraint": part.constraint or site.constraint,
    }


def memory_per_cpu(part: Part) -> str:
    """Memory in the words of SLURM."""
    return f"{max(1, part.memory_bytes // max(1, part.cpus) // 2**20)}M"


def part_flags(common: Mapping[str, str | bool], part: Part, site: Site) -> Flags:
    """All flags of a part: its size, those of the whole job, and over both the site's."""
    cpus = str(flags_of(site, has_gpus=part.gpus > 0).get("cpus-per-task", ""))
    size = {
        "cpus-per-task": str(part.cpus),
        "mem-per-cpu": memory_per_cpu(replace(part, cpus=int(cpus)) if cpus.isdigit() else part),
        "gpus-per-task": f"{site.gpu_type}:{part.gpus}".lstrip(":") if part.gpus else "",
    }
    return with_site({**common, **size_flags(part, site), **size}, site, has_gpus=part.gpus > 0)


def with_components(
    script: str, flags: Mapping[str, str], parts: Sequence[Part], site: Site, minutes: int
) -> str:
    """A batch script of the first part, with the other parts added as components.

    Args:
        script: the script of the first part.
        flags: those of the whole job.
        parts: all parts.
        site: the cluster.
        minutes: time limit.

    """
    if len(parts) == 1:
        return script
    lines = script.splitlines(keepends=True)
    end = max(number for number, line in enumerate(lines) if line.startswith("#SBATCH")) + 1
    added: list[str] = []
    for part in parts[1:]:
        mine = part_flags({**flags, "time": str(minutes)}, part, site)
        added.append("#SBATCH hetjob\n")
        added += [f"{header_line(key, mine[key])}\n" for key in sorted(mine) if key not in _OF_THE_WHOLE]
    return "".join([*lines[:end], *added, *lines[end:]])


def gpu_lines(parts: Sequence[Part], site: Site) -> list[str]:
    """Shell lines after which the ranks of a gang see all GPUs of the job on their node.

    srun inherits --gpus-per-task and binds each rank to its GPU, from which NCCL cannot reach the others
    (NVIDIA/nccl#1066). With --gpu-bind=none, SLURM 22.05 leaves CUDA_VISIBLE_DEVICES unset, so that ranks
    may take GPUs of other jobs.
    """
    asked = " ".join([*flags_of(site, has_gpus=True), *site.srun_args])
    if "gpu-bind" in asked or "tres-bind" in asked or not any(part.gpus for part in parts):
        return []
    return ["unset ${!SLURM_GPUS_PER_TASK*} ${!SLURM_TRES_PER_TASK*} ${!SLURM_TRES_BIND*}"]


def srun_words(parts: Sequence[Part], site: Site, worker: Sequence[str]) -> list[str]:
    """The command that starts all ranks of a gang as one step.

    Args:
        parts: all parts.
        site: the cluster.
        worker: the command of one rank.

    """
    # the batch shell holds the allowed variables and the site's; srun alone would drop the latter
    words = ["srun"]
    for number, part in enumerate(parts):
        group = [f"--het-group={number}"] if len(parts) > 1 else []
        flags = ["--export=ALL", "--kill-on-bad-exit=1", *group]  # no component takes them from another
        asked = part_flags({}, part, site)
        size = [f"--ntasks={part.ranks}"]
        if "cpus-per-task" in asked:  # srun 22.05 does not take it from the job
            size.append(f"--cpus-per-task={asked['cpus-per-task']}")
        words += [*([":"] if number else []), *flags, *size, *site.srun_args, *worker]
    return words
