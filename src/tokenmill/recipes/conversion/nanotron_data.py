"""Convert the data stages of a nanotron config to inputs, tokenizing jobs and a mixture.

``conversion.nanotron`` calls this module. nanotron starts a stage at a step, while a mixture's weights change
at a number of tokens.
"""

import re
import shlex
from typing import Any, NamedTuple

from tokenmill.recipes.conversion.datasets import Dataset
from tokenmill.recipes.conversion.keys import Conversion, Section

QWEN_KEYS = {"is_qwen2_config", "_use_doc_masking", "no_rope_layer", "sliding_window_size", "moe_config"}
"""The model keys that make nanotron choose its Qwen2 class.

nanotron takes the first model class that has all given keys, and its Llama class lacks these.
"""


class _Source(NamedTuple):
    """A source of training data: by default a folder of token files.

    With a ``column`` it is a dataset of texts. With an empty ``path`` it is random tokens.
    """

    path: str
    column: str = ""
    configuration: str | None = None
    split: str = "train"


def convert_data(result: Conversion, inputs: dict[str, str], seq_len: int, batch_size: int) -> dict[str, Any]:
    """Add the data sources to the training job's ``inputs``, and return the job's data options."""
    config = result.config
    is_staged = "data_stages" in config.values or "data" not in config.values
    stages = config.enter_list("data_stages") if is_staged else [config]
    weights_by_start = {}
    for stage in stages:
        stage.ignore("name")
        stage.require(sequence_length=seq_len)
        start_tokens = (stage.take_positive("start_training_step", 1) - 1) * batch_size * seq_len
        if start_tokens in weights_by_start:
            raise stage.refuse("start_training_step", "a different step for each stage")
        weights_by_start[start_tokens] = _read_sources(stage.enter("data"))
    if 0 not in weights_by_start:
        raise stages[0].refuse("start_training_step", "a stage that starts at step 1")
    datasets = [stage.enter("data").enter("dataset") for stage in stages]
    tokenizer = _read_tokenizer(config, datasets[0])
    # Add each source. With several stages, its weight is a schedule of the form "TOKENS:WEIGHT
    # TOKENS:WEIGHT".
    mixture = {}
    sources = list(
        dict.fromkeys(source for stage_weights in weights_by_start.values() for source in stage_weights)
    )
    for source in sources:
        name, origin = _add_source(result, source, *tokenizer)
        inputs[name] = origin
        shares = [
            f"{start_tokens}:{weights_by_start[start_tokens].get(source, 0)}"
            for start_tokens in sorted(weights_by_start)
        ]
        mixture[name] = " ".join(shares) if len(weights_by_start) > 1 else weights_by_start[0][source]
    has_files = any(source.path and not source.column for source in sources)
    has_positions = datasets[0].peek("return_positions", bool, has_files)
    for dataset in datasets:
        dataset.require(return_positions=has_positions)
    model = config.enter("model").enter("model_config")
    masks_documents = model.take("_use_doc_masking", bool, False) and has_positions
    if has_positions and not QWEN_KEYS & model.values.keys():
        result.notes.append(
            "A document's first token is not used as a label, as in nanotron of April 2026 with "
            "return_positions."
        )
    return {
        "packing": "chunks" if has_files else "cut",
        "mask_documents": masks_documents,
        "mask_document_starts": masks_documents if QWEN_KEYS & model.values.keys() else has_positions,
        "exact_shares": True,
        "mixture": mixture,
    }


def _read_tokenizer(config: Section, dataset: Section) -> tuple[str, str]:
    """Return the tokenizer's name or path, and its revision, which may be empty."""
    section = config.enter("tokenizer")
    section.ignore("tokenizer_max_length")
    name = section.take("tokenizer_name_or_path", str, "") or dataset.take("tokenizer_name", str, "")
    if not name:
        raise section.refuse("tokenizer_name_or_path", "a name on the Hub, or a folder")
    return name, section.take("tokenizer_revision", str, "")


def _read_sources(data: Section) -> dict[_Source, float]:
    """Return the weight of each source of a stage."""
    data.ignore("num_loading_workers seed")  # the order of samples differs anyway
    dataset = data.enter("dataset")
    if not dataset.values:
        data.lose(
            "dataset", "random tokens and custom data loaders are not converted; use token files instead"
        )
        return {_Source(""): 1.0}
    if "hf_dataset_or_datasets" in dataset.values:
        return _read_texts(dataset)
    dataset.ignore(
        "dataset_read_path tokenizer_name vocab_size token_size_in_bytes skip_in_stream shuffle_files"
    )
    dataset.require(
        dataset_max_tokens=None, pad_samples_to_global_batch_size=False, use_old_brrr_dataloader=False
    )
    if isinstance(dataset.values.get("dataset_folder"), dict):
        weighted = dataset.enter("dataset_folder")
        folders = list(weighted.values)
        weights = [weighted.take(folder, float) for folder in folders]
    else:
        folders = dataset.take_list("dataset_folder")
        weights = dataset.take_list("dataset_weights", float) or [1.0] * len(folders)
    if not folders:
        raise dataset.refuse("dataset_folder", "one or more folders of token files")
    if len(weights) != len(folders):
        raise dataset.refuse("dataset_weights", f"{len(folders)} numbers, one for each folder")
    sources: dict[_Source, float] = {}
    for folder, weight in zip(folders, weights, strict=True):
        source = _Source(folder.rstrip("/"))
        sources[source] = sources.get(source, 0) + weight
    return sources


def _read_texts(dataset: Section) -> dict[_Source, float]:
    dataset.ignore("dataset_overwrite_cache dataset_processing_num_proc_per_process")
    key = "hf_dataset_or_datasets"
    is_mixture = isinstance(dataset.values[key], dict)
    names = dataset.take(key, dict) if is_mixture else dict.fromkeys(dataset.take_list(key), 1)
    reason = "nanotron drops a partial sequence after every 1,000 texts, while tokenmill keeps those tokens"
    if list(names.values()) != [1]:
        reason = f"the data sets are read whole, in equal shares; {reason}"
    dataset.lose(key, reason)
    column = dataset.take("text_column_name", str, "text")
    configuration = dataset.take("hf_dataset_config_name", str, None)
    split, *other_splits = dataset.take_list("hf_dataset_splits") or ["train"]
    if other_splits:
        dataset.lose("hf_dataset_splits", f"only {split} is read")
    return {_Source(str(name), column, configuration, split): 1.0 for name in names}


def _add_source(result: Conversion, source: _Source, tokenizer: str, revision: str) -> tuple[str, str]:
    """Add the input of a source, and a tokenizing job if it is text.

    Returns:
        The source's name in the mixture, and the recipe input or job output that has its tokens.
    """
    # The prefix keeps a folder such as `train` or `heldout` from clashing with input names that have a
    # meaning.
    label = "data_" + re.sub("/(standard|tokenized)$", "", source.path).rpartition("/")[2]
    if not source.path:
        name = result.add_input("tokens")
        return name, name
    if source.column:
        if "tokenizer" not in result.inputs:
            result.add_input("tokenizer", f"{tokenizer}@{revision}" if revision else tokenizer)
        name = result.add_datasets(label, Dataset(source.path, source.configuration, source.split))
        result.jobs[f"{name}-tokens"] = {
            "entry": "tokenmill.data.tokenize.run",
            "inputs": {"documents": name, "tokenizer": "tokenizer"},
            "config": {"heldout_share": 0, "append_end_token": False, "reader": {"text_key": source.column}},
            "sharding": {"over": "documents"},
        }
        return name, f"{name}-tokens.train"
    # The tokenizer's name has the form of a repository on the Hub.
    if re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", tokenizer):
        words = ["hf", "download", tokenizer, "--include", "tokenizer*.json", "--local-dir", tokenizer]
        words += ["--revision", revision] if revision else []
        result.to_do.append(f"Unless {tokenizer} is a local folder, run: {shlex.join(words)}")
    name = result.add_input(label, f"{source.path}/*.ds", f"{tokenizer}/tokenizer*.json")
    return name, name
