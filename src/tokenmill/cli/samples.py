"""The ``tokenmill samples`` command, which shows the text that a training step read."""

import functools
import itertools
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from tokenmill.api.options import AllowModulesOption, Output
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.tokens import load_named_tokenizer
from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reporting.telemetry import Throttle
from tokenmill.storage.confinement import confined_to
from tokenmill.tokens.special import END_TOKEN
from tokenmill.training.samples.lookup import SampleLookup, SampleQuery
from tokenmill.training.samples.skipping import parse_ranges

_SHOWN_CHARACTERS = 300


@dataclass(frozen=True, kw_only=True)
class SamplesOptions:
    """Options of ``tokenmill samples``."""

    job: Annotated[
        str, typer.Option("--job", metavar="NAME", help="Choose the training job if the run has several.")
    ] = ""
    loss: Annotated[
        bool,
        typer.Option(
            "--loss",
            help="Compute each sample's loss with the last checkpoint before the step, and show the worst "
            "samples first.",
        ),
    ] = False
    first_sample: Annotated[
        int | None,
        typer.Option(
            "--first-sample",
            metavar="N",
            min=0,
            help="Show the batch that begins with this sample, such as one that caused a rollback.",
        ),
    ] = None
    limit: Annotated[
        int,
        typer.Option(
            "--limit", metavar="N", min=0, help="Show this many samples of each step. 0 shows all samples."
        ),
    ] = 0
    offset: Annotated[
        int, typer.Option("--offset", metavar="N", min=0, help="Skip this many samples of each step.")
    ] = 0
    full: Annotated[bool, typer.Option("--full", help="Print the whole text, as --json does.")] = False
    device: Annotated[
        str,
        typer.Option(
            "--device", metavar="NAME", help="Compute --loss on this device: auto, cpu, cuda or cuda:N."
        ),
    ] = "auto"
    tokenizer: Annotated[
        str,
        typer.Option(
            "--tokenizer", metavar="FILE", help="Use this tokenizer.json if the run's tokenizer is not found."
        ),
    ] = ""
    end_token: Annotated[
        str, typer.Option("--end-token", metavar="TOKEN", help="Name the token that ends a document.")
    ] = END_TOKEN
    allow_modules: AllowModulesOption = None
    within: Annotated[
        list[str] | None,
        typer.Option(
            "--within",
            metavar="FOLDER",
            help="Read only files inside this folder. You can repeat this option.",
        ),
    ] = None


@command
def samples(
    run_dir: RunArgument,
    steps: Annotated[str, typer.Argument(help="A step, or several, as in 50,60-62.")],
    *,
    options: SamplesOptions,
    output: Output,
) -> None:
    """Show the samples that a training job read in a step, with their documents and losses."""
    ranges = parse_ranges(steps, where="STEPS", at_least=1)
    if not ranges:
        raise ConfigError(
            "no step was given", where="STEPS", expected="steps such as 50 or 60-62", got=repr(steps)
        )
    if options.first_sample is not None and sum(map(len, ranges)) > 1:
        raise ConfigError(
            "--first-sample selects one batch, so it needs one step",
            where="STEPS",
            expected="one step",
            got=steps,
        )
    query = SampleQuery(
        first_sample=options.first_sample,
        with_loss=options.loss,
        device=options.device,
        offset=options.offset,
        limit=options.limit,
    )
    with confined_to(options.within or ()):
        lookup = _open_lookup(run_dir, options, output)
        lookup.check_step(ranges[-1][-1])
        step_reports = [lookup.describe(step, query) for step in itertools.chain(*ranges)]
    result = {"job": lookup.job, "notes": lookup.notes, "steps": step_reports}
    all_samples = [sample for step in step_reports for sample in step["samples"]]
    documents = [document for sample in all_samples for document in sample["documents"]]
    document_names = dict.fromkeys(_one_line(document["url"] or document["id"]) for document in documents)
    output.show(
        result,
        lambda: _print_steps(result, is_full=options.full),
        quiet="\n".join(filter(None, document_names)),
    )
    if not output.json:
        for note in lookup.notes:
            print(f"note: {note}", file=sys.stderr if output.quiet else sys.stdout)


def _open_lookup(run_dir: str, options: SamplesOptions, output: Output) -> SampleLookup:
    allow_imports(options.allow_modules or ())
    throttle = Throttle()
    throttle.restart()

    def report(text: str) -> None:
        if not output.quiet and throttle.is_due():
            print(text, file=sys.stderr)
            throttle.restart()

    load = functools.partial(
        load_named_tokenizer, run_dir, url=options.tokenizer, end_token=options.end_token
    )
    return SampleLookup(
        run_dir, options.job, load_tokenizer=load if options.tokenizer else None, on_progress=report
    )


def _print_steps(result: Mapping[str, Any], *, is_full: bool) -> None:
    for step in result["steps"]:
        head = f"step {step['step']} of {_one_line(result['job'])}: {step['num_samples']:,} samples"
        checkpoint = step["checkpoint_step"]
        checkpoint_note = "" if checkpoint is None else f", computed with the checkpoint of step {checkpoint}"
        print(f"{head}{_format_loss(step)}{checkpoint_note}")
        for sample in step["samples"]:
            input_note = "" if sample["input"] == "tokens" else f" of the input {_one_line(sample['input'])}"
            print(f"\nsample {sample['index']}{input_note}{_format_loss(sample)}")
            for document in sample["documents"]:
                _print_document(document, is_full=is_full)
        if step["skip_option"]:
            print(f"\nto train without this batch, add to tokenmill run: {_one_line(step['skip_option'])}\n")


def _print_document(document: Mapping[str, Any], *, is_full: bool) -> None:
    if document["url"]:
        print(f"  {_one_line(document['url'])}")
    origin = f"id {document['id']} in {document['source']}: " if document["source"] else ""
    print("  " + _one_line(f"{origin}{document['num_tokens']:,} tokens{_format_loss(document)}"))
    text = document["text"] if is_full else _one_line(document["text"])
    if not is_full and len(text) > _SHOWN_CHARACTERS:
        text = f"{text[:_SHOWN_CHARACTERS]} …"
    for line in text.splitlines():
        print(f"    | {line}")


def _format_loss(value: Mapping[str, Any]) -> str:
    """Format the loss of a step, sample or document as a suffix of its line. It is "" without a loss."""
    if not value.get("is_finite", True):
        return ", loss not finite"
    return "" if value["loss"] is None else f", loss {value['loss']:.3f}"


def _one_line(text: str) -> str:
    return " ".join(text.split())
