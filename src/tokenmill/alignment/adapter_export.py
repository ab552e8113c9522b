"""Export a LoRA adapter as a folder that PEFT can load.

``api.export_steps`` calls this module. The adapter comes either from the result of a finished training run,
or from a checkpoint of a run that was stopped.
"""

from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.adapter_base import take_fingerprint
from tokenmill.alignment.adapter_card import build_card, drop_local_base
from tokenmill.alignment.adapters import CONFIG_NAME, WEIGHTS_NAME, build_adapter
from tokenmill.alignment.configs import LoraConfig
from tokenmill.alignment.new_tokens import TOKENS_NAME
from tokenmill.alignment.stages import add_history
from tokenmill.config import values
from tokenmill.errors import InputError
from tokenmill.executors.references.adapter_names import TUNING_NAME
from tokenmill.inference.merged_checkpoints import has_adapter, open_base
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.huggingface.convert import is_multimodal_decoder
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.parallel.devices import dtype_name
from tokenmill.run_folder.files.checkpoint_index import TUNING_KEY, has_index
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer
from tokenmill.tokens.special import parse_companion
from tokenmill.training.checkpointing.masters import exact_name


def collect_adapter(url: str, place: str) -> tuple[dict[str, bytes], Tuning]:
    """Return the PEFT files of the adapter in the folder ``url``, and its fine-tuning history.

    ``place`` is the folder's name as the user typed it, for error messages.

    Raises:
        InputError: the folder holds no adapter.
        FormatError: the record of the adapter's history is damaged.
    """
    writer = find_writer(url)
    job = JobFolder(writer.job_url) if writer else None
    if job and has_index(url) and has_adapter(url):
        return _convert_checkpoint(tensor_files.open_folder(url), open_base(job))
    names = storage.list_names(url)
    if not {WEIGHTS_NAME, CONFIG_NAME} <= set(names):
        raise InputError(
            "this folder holds no LoRA adapter",
            where=place,
            expected="a run that trained with lora, or RUN:job.adapter",
            fix="omit --format to export the whole model",
        )
    wanted = (WEIGHTS_NAME, CONFIG_NAME, TOKENS_NAME, TUNING_NAME)
    files = {name: storage.read_bytes(storage.join(url, name)) for name in names if name in wanted}
    where = storage.join(url, TUNING_NAME)
    tuning = Tuning.from_record(parse_companion(TUNING_NAME, files.pop(TUNING_NAME, b"{}"), where), where)
    # If the adapter's record lacks the fingerprint of the base model, the merged checkpoint may have it.
    if job and tuning.trained_on is None:
        merged = job.at("progress", "result")
        if has_index(merged):
            tuning = Tuning.from_extra(tensor_files.open_folder(merged).state.extra)
    return files, tuning


def add_descriptions(
    files: dict[str, bytes], tuning: Tuning, url: str, *, is_upload: bool, has_defaults: bool
) -> dict[str, bytes]:
    """Return the adapter's files plus its model card and the history record that a merge reads.

    Without ``has_defaults``, the record omits the system prompt, template options and columns used in
    training.
    """
    where = storage.join(url, CONFIG_NAME)
    card = build_card(files, where, tuning.to_record(), is_upload=is_upload, has_defaults=has_defaults)
    added = {"README.md": card}
    if not has_defaults:
        tuning = replace(tuning, system_prompt=None, chat_template_kwargs=None, columns=None)
    if tuning.stages:
        added[TUNING_NAME] = storage.dump_json(tuning.without_private().to_record(), indent=2)
    if is_upload:
        added[CONFIG_NAME] = drop_local_base(files[CONFIG_NAME], where)
    return files | added


def read_base_name(files: dict[str, bytes], url: str) -> str:
    """Return the base model that an adapter's config names, or an empty string if it names none."""
    options = parse_companion(CONFIG_NAME, files[CONFIG_NAME], storage.join(url, CONFIG_NAME))
    return str(options.get("base_model_name_or_path") or "")


def _convert_checkpoint(trained: Checkpoint, base: Checkpoint) -> tuple[dict[str, bytes], Tuning]:
    """Build the adapter that training would have written had it ended at the checkpoint ``trained``."""
    options = trained.state.extra["config"]
    names = [name for name in trained.names if name.startswith("model.")]
    files = build_adapter(
        TransformerConfig(**trained.state.model),
        {name.removeprefix("model."): trained.read(exact_name(trained, name)) for name in names},
        values.build(LoraConfig, options["lora"], trained.url),
        is_multimodal=is_multimodal_decoder(base.state),
        base=base,
    )
    tuning = Tuning.from_record(add_history(trained.state.extra.get(TUNING_KEY), base.state))
    dtype = trained.dtype(next(name for name in names if name.endswith(".lora_a")))
    nf4_dtype = dtype_name(dtype) if options.get("nf4") else ""
    return files, replace(tuning, trained_on=take_fingerprint(base), nf4_dtype=nf4_dtype)
