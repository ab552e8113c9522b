"""Executor options, the executor that they select, and their copy in the run folder."""

import os
from dataclasses import asdict, dataclass, replace
from typing import Annotated

import typer

from tokenmill import config, recipes, storage
from tokenmill.errors import ConfigError
from tokenmill.executors import secrets
from tokenmill.executors.backends.local import LocalExecutor
from tokenmill.executors.backends.mpi.executor import MpiExecutor
from tokenmill.executors.backends.processes import ProcessesExecutor
from tokenmill.executors.backends.slurm.client import check_programs, warn_once
from tokenmill.executors.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.backends.slurm.site import Site
from tokenmill.executors.backends.slurm.user_settings import with_user_settings
from tokenmill.executors.backends.torchrun import TorchrunExecutor
from tokenmill.executors.frozen.updates import restart_frozen
from tokenmill.executors.launch import Executor
from tokenmill.executors.secrets import Redactor
from tokenmill.executors.worker import redactor
from tokenmill.operations.cost import Prices, record_prices

__all__ = ["PlacementOptions"]

_EXECUTORS = ("local", "processes", "mpi", "torchrun", "slurm")


@dataclass(frozen=True, kw_only=True)
class PlacementOptions:
    """Options that select the executor."""

    executor: Annotated[
        str, typer.Option("--executor", metavar="NAME", help=f"Where tasks run: {', '.join(_EXECUTORS)}.")
    ] = ""
    site: Annotated[
        str, typer.Option("--site", help="Site of the slurm executor: a file, or a name in slurm/.")
    ] = ""
    workers: Annotated[
        int,
        typer.Option("--workers", min=0, help="Maximum processes or MPI ranks; 0: one per core."),
    ] = 0


def make_executor(placement: PlacementOptions, run_dir: str = "", *, only_look: bool = False) -> Executor:
    """Executor that the options select.

    Args:
        placement: the options.
        run_dir: folder of the run, for the rendezvous of torchrun's ranks.
        only_look: nothing will be submitted, so SLURM's programs may be missing.

    Raises:
        ConfigError: unknown executor or site, or an option that the executor does not have.
        SubmissionError: the slurm executor without SLURM's programs, or mpi without an MPI library.
        MissingExtraError: the mpi executor without mpi4py.
    """
    name = placement.executor or "processes"
    if name not in _EXECUTORS:
        raise config.unknown("executor", name, _EXECUTORS, "--executor")
    if placement.site and name != "slurm":
        raise ConfigError("only the slurm executor has a site", where="--site", got=f"--executor {name}")
    if placement.workers and name not in ("processes", "mpi"):
        raise ConfigError(
            "only the processes and mpi executors have workers", where="--workers", got=f"--executor {name}"
        )
    if name == "local":
        return LocalExecutor()
    if name == "processes":
        return ProcessesExecutor(placement.workers or len(os.sched_getaffinity(0)))
    if name == "mpi":
        mpi = MpiExecutor(placement.workers)
        mpi.check()
        return mpi
    if name == "torchrun":
        return TorchrunExecutor(storage.absolute(run_dir))
    if not placement.site:
        raise ConfigError("the slurm executor needs a site", where="--site", fix="--site SITE; see slurm/")
    site = with_user_settings(recipes.load_site(placement.site))
    if not only_look:
        check_programs()
    return SlurmExecutor(site, only_look=only_look)


def site_of(executor: Executor) -> Site:
    """Site of a SLURM executor; an empty site for any other."""
    return executor.site if isinstance(executor, SlurmExecutor) else Site(name="")


def redactor_of(run_dir: str) -> Redactor:
    """Redactor for the run's secrets that this process can read, and for those in its environment."""
    return redactor(secrets.known_values(secrets.files_of_run(run_dir)))


def _placement_url(run_dir: str) -> str:
    return storage.join(run_dir, "placement.json")


def save_placement(run_dir: str, placement: PlacementOptions) -> None:
    """Save the options and the site's prices in the run folder, for later commands."""
    site = storage.absolute(recipes.find("site", placement.site, "slurm")) if placement.site else ""
    value = asdict(replace(placement, executor=placement.executor or "processes", site=site))
    storage.write_atomic(_placement_url(run_dir), storage.dump_json(value))
    if site:
        values = recipes.load_site(site)
        prices = Prices(core_hour=values.core_hour_cost, gpu_hour=values.gpu_hour_cost)
        record_prices(run_dir, prices)
        storage.write_atomic(_site_copy(run_dir, site), storage.read_bytes(site))


def _site_copy(run_dir: str, site: str) -> str:
    """URL of the run's copy of a site's file, under the same name, which may be the name of the site."""
    return storage.join(run_dir, "code", "site", os.path.basename(site))


def load_placement(run_dir: str, placement: PlacementOptions) -> PlacementOptions:
    """Saved options, overridden by the given ones; ``--executor`` discards the saved ones."""
    if placement.executor or not storage.exists(_placement_url(run_dir)):
        return placement
    old = config.build(PlacementOptions, storage.read_json(_placement_url(run_dir)), _placement_url(run_dir))
    if old.site and storage.is_local(old.site) and not placement.site and not os.access(old.site, os.R_OK):
        copy = _site_copy(run_dir, old.site)
        if storage.exists(copy):  # its checkout is deleted, or is a colleague's
            warn_once(f"the site {old.site} cannot be read, and the run's copy is used: {copy}")
            old = replace(old, site=copy)
    return replace(old, site=placement.site or old.site, workers=placement.workers or old.workers)


def use_frozen_code(run_dir: str, placement: PlacementOptions, command: str) -> None:
    """Start a command again under the frozen code of a run on SLURM, unless this process has that code."""
    if placement.executor == "slurm" and placement.site:
        # the name of a site may be of a file in the checkout, which the frozen code does not know
        site = storage.absolute(recipes.find("site", placement.site, "slurm"))
        restart_frozen(run_dir, command, ["--site", site])
