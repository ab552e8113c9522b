"""The ``tokenmill training-summary`` command, which drafts the EU's summary of training content."""

from dataclasses import dataclass
from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.api.passes.commands import summarize_training
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import RunArgument, command


@dataclass(frozen=True, kw_only=True)
class TrainingSummaryOptions:
    """Options of ``tokenmill training-summary``."""

    job: Annotated[
        str,
        typer.Option(
            "--job",
            metavar="NAME",
            help="Describe the model of this job. The default is the last training job.",
        ),
    ] = ""
    step: Annotated[
        int | None,
        typer.Option(
            "--step",
            metavar="N",
            min=1,
            help="Count the data up to this step. The default is the step of the newest checkpoint.",
        ),
    ] = None
    sme: Annotated[
        bool,
        typer.Option(
            "--sme",
            help="List the top 5 % or 1,000 of the domains instead of the top 10 %, as is allowed for a "
            "small or medium-sized enterprise.",
        ),
    ] = False
    all_domains: Annotated[bool, typer.Option("--all-domains", help="List every domain.")] = False


@command
def training_summary(
    run_dir: RunArgument,
    *,
    options: TrainingSummaryOptions,
    placement: PlacementOptions,
    jobs: PassOptions,
    output: Output,
) -> None:
    """Draft the EU's public summary of training content from the data that a model was trained on.

    With --quiet, only the domains are printed.
    """
    # Deferred: the document readers need the extra "text", and --help must work without it.
    from tokenmill.api.training_summary.markdown import write_summary

    place = PassPlace(run_dir, placement, jobs, output)
    facts = summarize_training(
        place, options.job, options.step, sme=options.sme, all_domains=options.all_domains
    )
    if jobs.plan:
        return
    domains = facts["domains"]["largest"] | facts["domains_of_public_datasets"]["largest"]
    output.show(facts, lambda: print(write_summary(facts), end=""), quiet="\n".join(domains))
