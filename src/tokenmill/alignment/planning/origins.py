"""Find the model config and the example length of a job's inputs, even before they are written.

Planning needs both for a memory estimate. If an input does not exist yet, these functions follow the recipe
back through the jobs that will produce it (its ``InputOrigin``). ``models.origins`` predicts the model.
"""

from dataclasses import replace

from tokenmill.alignment.examples import max_tokens_of
from tokenmill.alignment.preparing.lengths import MAX_LENGTH_OPTION, RowLengths
from tokenmill.config.values import plain
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.origins import find_model_source, predict_model
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.training.planning.checks import as_trainer_config
from tokenmill.training.planning.sizing import planned


def sizes_at(origin: InputOrigin | None) -> TransformerConfig | None:
    """Return the config of the model that an input has or will have, or None if it is not known yet.

    Raises:
        InputError: a file of the model is missing.
        FormatError: the model is damaged, or of an unknown family.
    """
    model = predict_model(origin, estimate=_with_expected_options)
    return model.config if model else None


def _with_expected_options(training: InputOrigin) -> InputOrigin | None:
    """Return a pretraining job as if its sizing job had already chosen the options, or None if unknown."""
    written = as_trainer_config(training.build_options())
    found = planned(written, training.inputs, None) if written else None
    if found is None:
        return None
    options = plain(found[0])
    config = {training.role.config_at: options} if training.role.config_at else options
    inputs = {name: source for name, source in training.inputs.items() if name != "size"}
    return replace(training, config=config, inputs=inputs)


def importer_of(origin: InputOrigin | None) -> InputOrigin | None:
    """Return the job that imports the model of an input, if one does."""
    if origin is None or origin.role.name == "import":
        return origin
    return importer_of(find_model_source(origin))


def lengths_at(preparer: InputOrigin | None) -> RowLengths | None:
    """Return the known lengths of a job's rows, or None unless the job has ``max_tokens: auto``."""
    if preparer is None or preparer.option("max_tokens", "") != "auto":
        return None
    if files := preparer.files():
        examples = [InputFile(name=name, url=url, num_bytes=0) for name, url in files.items()]
        return RowLengths.read(make_whole_pieces(examples))
    from tokenmill.alignment.planning.rows import predict_lengths  # deferred: it imports the readers of rows

    return predict_lengths(preparer)


def max_tokens_at(origin: InputOrigin | None) -> tuple[int, str]:
    """Return the maximum tokens of a prompt plus one answer in an input, and the option that sets it.

    The number is 0 if it is unknown. The option is typed directly before a number, as ``--set KEY=`` is. It
    is empty if no single option sets the number.
    """
    if origin is None:
        return 0, ""
    if not origin.entry:
        return max_tokens_of([url for name, url in origin.files().items() if name.endswith(".jsonl")]), ""
    if origin.role.name == "examples":
        if lengths := lengths_at(origin):
            return lengths.max_tokens, MAX_LENGTH_OPTION
        max_tokens = origin.option("max_tokens", 0)
        return max_tokens, f"--set {origin.option_key('max_tokens')}=" if max_tokens else ""
    max_tokens, key = max_tokens_at(origin.inputs.get("examples"))
    num_sampled = origin.option("max_new_tokens", 0)
    return (max_tokens + num_sampled, "") if max_tokens and num_sampled else (max_tokens, key)
