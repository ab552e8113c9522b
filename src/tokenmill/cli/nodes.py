"""``tokenmill nodes``: list or change the nodes that a run excludes.

A run excludes nodes on which its tasks have failed. With this command, a user can add further nodes or allow
a repaired node again. Changes also apply to the run's queued SLURM jobs.
"""

import getpass
import sys
import time
from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, load_placement, make_idle_executor, site_of
from tokenmill.backends.queues import on_route, queue_access
from tokenmill.cli.command import RunArgument, command
from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import launches_of
from tokenmill.executors.nodes.blame import lift_suspicion
from tokenmill.executors.nodes.exclusions import (
    Exclusion,
    check_node_name,
    clear_node,
    exclude_node,
    excluded_nodes,
    read_exclusions,
)
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.reading import folders_of, read_run


@command
def nodes(
    run_dir: RunArgument,
    exclude: Annotated[
        list[str] | None,
        typer.Option(
            "--exclude",
            metavar="NODES",
            help="Avoid these nodes too, such as gpu[03,07]. A running multi-node job leaves them if it "
            "can do without them.",
        ),
    ] = None,
    clear: Annotated[
        list[str] | None,
        typer.Option("--clear", metavar="NODES", help="Use these nodes again. `all` clears the list."),
    ] = None,
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """List the nodes that a run avoids and the reasons, or change that list."""
    read_run(run_dir)
    run_url = storage.absolute(run_dir)
    if exclude or clear:
        _change(run_url, ",".join(exclude or ()), ",".join(clear or ()), load_placement(run_dir, placement))
    exclusions = read_exclusions(run_url)
    rows = [
        (
            exclusion.node,
            time.strftime("%Y-%m-%d %H:%M", time.localtime(exclusion.time)),
            exclusion.job or "-",
            exclusion.reason,
        )
        for exclusion in exclusions
    ]

    def text() -> None:
        if rows:
            print_table(["node", "excluded", "job", "reason"], rows)
        else:
            print("no node is excluded")

    quiet = ",".join(exclusion.node for exclusion in exclusions)
    output.show([asdict(exclusion) for exclusion in exclusions], text, quiet=quiet)


def _change(run_url: str, exclude: str, clear: str, placement: PlacementOptions) -> None:
    """Update the run's excluded nodes, and apply the change to its queued jobs."""
    executor = make_idle_executor(placement)
    chooser = ExecutorAdapter(executor).node_chooser
    if chooser is None:
        raise ConfigError(
            "the executor of this run does not support excluding nodes", where=run_url, got=executor.name
        )
    currently_excluded = excluded_nodes(run_url)
    added = expand_hostlist(exclude)
    cleared = currently_excluded if clear == "all" else expand_hostlist(clear)
    cluster_nodes: set[str] = set()
    if added:
        for route in site_of(executor).clusters:
            with on_route(route):
                cluster_nodes |= queue_access().list_nodes()
    # Validate all names before changing anything.
    for node in added:
        check_node_name(node)
        if cluster_nodes and node not in cluster_nodes:
            raise unknown("node", node, sorted(cluster_nodes), "--exclude")
    for node in cleared:
        if node not in currently_excluded:
            raise unknown("excluded node", node, currently_excluded, "--clear")
    for node in cleared:
        clear_node(run_url, node, f"cleared by {getpass.getuser()}")
    for node in added:
        exclude_node(run_url, Exclusion(node=node, reason=f"excluded by {getpass.getuser()}"))
    folders = [folder for folder in folders_of(run_url).values() if folder.manifest() is None]
    for folder in folders:
        lift_suspicion(folder, cleared)
    launches = [launch for folder in folders for launch in launches_of(folder)]
    if not chooser.avoid(launches, excluded_nodes(run_url), cleared):
        print(
            "the queued SLURM jobs could not be updated; the run's current or next driver will retry",
            file=sys.stderr,
        )
