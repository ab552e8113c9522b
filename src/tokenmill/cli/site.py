"""The ``tokenmill site`` command, which shows a cluster's site file or writes a first one."""

import shlex
from typing import Annotated

import typer
import yaml

from tokenmill import recipes, storage
from tokenmill.api.options import Output
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.cli.command import command
from tokenmill.cli.editing.schemas import with_schema_line
from tokenmill.config import values
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import site_file_values
from tokenmill.operations.site_probe import site_text


@command
def site(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="The name of a site in slurm/, or a site file.")
    ],
    probe: Annotated[
        bool,
        typer.Option("--probe", help="Create a site file from what scontrol, sinfo and sacctmgr report."),
    ] = False,
    *,
    output: Output,
) -> None:
    """Show the settings of a SLURM cluster (a site), or create a site file."""
    if not probe:
        loaded = recipes.load_site(name)
        text = yaml.safe_dump(site_file_values(loaded), sort_keys=False)
        output.show(values.plain(loaded), lambda: print(text, end=""), loaded.name)
        return
    path = name if name.endswith((".yaml", ".yml")) or "/" in name else f"slurm/{name}.yaml"
    if storage.exists(path):
        raise ConfigError("the site file already exists", where=path, fix="choose another name, or remove it")
    text = with_schema_line(site_text(ClusterFacts()), "site")
    storage.write_atomic(path, text.encode())
    note = f"written to {path}; use it with --site {shlex.quote(name)}"
    output.show(values.plain(recipes.load_site(path)), lambda: print(text, note, sep="\n"), path)
