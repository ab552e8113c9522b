"""Convert the datasets, chat template and truncation of a TRL config to the job ``examples``.

``conversion.trl`` calls this module. The formats of mixtures are those of huggingface/alignment-handbook,
src/alignment/data.py, and of TRL, scripts/utils.py.
"""

from typing import Any

from tokenmill.recipes.conversion.datasets import Dataset
from tokenmill.recipes.conversion.keys import Conversion, Section
from tokenmill.run_folder.listing.split_names import find_split, find_untrained

_KINDS = {"sft": "conversations", "dpo": "preferences", "orpo": "preferences", "grpo": "prompts"}
_LONG_TOKENS = 32768
"""The length limit that is used where TRL has none, since planning memory needs a limit."""


def build_examples_job(result: Conversion, trainer: str) -> dict[str, Any]:
    """Add the data sets to the recipe's inputs, and return the job that reads them."""
    config = result.config
    options = {"kind": _KINDS[trainer], **_convert_truncation(result, trainer), "heldout_share": 0.0}
    config.ignore("dataset_test_split shuffle_dataset")
    if config.values.get("dataset_mixture"):
        options |= _add_handbook_mixture(result)
    elif config.values.get("datasets"):
        options |= _add_trl_mixture(result)
    elif config.values.get("dataset_mixer"):
        options |= _add_handbook_mixer(result)
    else:
        _add_single_dataset(result)
    if trainer == "sft":
        options |= _convert_labels(result)
    elif trainer == "grpo":
        options |= _convert_column(config, "dataset_prompt_column", "prompt")
    else:
        options["loss_on"] = "completion"
    if system_prompt := config.take("system_prompt", str, ""):
        if trainer == "grpo":
            options["system_prompt"] = system_prompt
        else:
            config.lose(
                "system_prompt", "open-r1 uses this key only in GRPO; to apply it: --set system_prompt=TEXT"
            )
    options["keep_flawed_rows"] = True
    result.notes.append(
        "Unlike in TRL, a special token within a message is treated as plain text, and columns such as "
        "system and label take effect. The job `examples` reports such tokens, and each row that it drops."
    )
    if template := config.take("chat_template", str, ""):
        options["chat_template"] = template
    result.inputs.setdefault("eval_data", [])
    return {
        "entry": "tokenmill.alignment.prepare.run",
        "inputs": {"rows": "rows", "tokenizer": "tokenizer", "heldout_rows": "eval_data"},
        "config": options,
        "sharding": {"over": "rows"},
    }


def _add_single_dataset(result: Conversion) -> None:
    config = result.config
    name = config.take("dataset_name", str, "")
    if not name:
        result.add_input("rows")
        result.to_do.append("Pass the training data as --data ROWS")
        return
    configuration = config.take("dataset_config", str, None)
    result.add_datasets(
        "rows", Dataset(name, configuration, config.take("dataset_train_split", str, "train"))
    )
    if config.values.get("eval_strategy") in ("steps", "epoch"):
        split = config.take("dataset_test_split", str, "test")
        result.add_datasets("eval_data", Dataset(name, configuration, split))


def _add_handbook_mixture(result: Conversion) -> dict[str, Any]:
    """Add the datasets of the alignment handbook's ``dataset_mixture``, and return the job's options."""
    mixture = result.config.enter("dataset_mixture")
    mixture.ignore("seed")
    members = mixture.enter_list("datasets")
    datasets = [
        Dataset(member.take("id", str), member.take("config", str, None), member.take("split", str, "train"))
        for member in members
    ]
    options = _add_members(result, mixture, datasets)
    weights = [member.take("weight", float, 1.0) for member in members]
    return options if set(weights) == {1} else options | {"source_weights": weights}


def _add_trl_mixture(result: Conversion) -> dict[str, Any]:
    """Add the datasets of TRL's own mixture, the key ``datasets``, and return the job's options."""
    result.config.require(streaming=False)
    datasets = []
    for member in result.config.enter_list("datasets"):
        path = member.take("path", str)
        if path in ("json", "csv", "parquet", "arrow") and isinstance(member.values.get("data_files"), str):
            path = member.take("data_files", str)
        else:
            member.require(data_files=None)
        member.require(data_dir=None)
        if member.take("fraction", float, None) is not None:
            member.lose("fraction", "all rows are read; to use a share of a source, set source_weights")
        datasets.append(Dataset(path, member.take("name", str, None), member.take("split", str, "train")))
    return _add_members(result, result.config, datasets)


def _add_rows(result: Conversion, datasets: list[Dataset]) -> dict[str, Any]:
    """Add the splits to train on as the input ``rows``, and return the job's options.

    The job normally skips test and validation splits, also in rows that are later given with ``--data``. The
    option ``all_splits`` turns that off, and is set only if the config trains on such a split.
    """
    result.add_datasets("rows", *datasets)
    has_test_split = any(find_split(dataset.split) in ("test", "validation") for dataset in datasets)
    # A path such as dev/chats.jsonl counts as a split only next to a path such as train/chats.jsonl.
    if not has_test_split and not find_untrained(dataset.locate() for dataset in datasets):
        return {}
    result.notes.append(
        "The config trains on a test or validation split, so the recipe has all_splits: true. "
        "Delete that line if you train on other data."
    )
    return {"all_splits": True}


def _add_members(result: Conversion, mixture: Section, datasets: list[Dataset]) -> dict[str, Any]:
    """Add a mixture's datasets as the input ``rows``, and return the options of the job ``examples``.

    This handles the keys that the handbook's and TRL's mixtures share: ``columns`` and ``test_split_size``.
    """
    result.config.ignore("dataset_name dataset_config")
    result.config.require(dataset_train_split="train")
    options = _add_rows(result, datasets)
    members = mixture.enter_list("datasets")
    columns = [sorted(member.take_list("columns")) for member in members]
    kept_columns = sorted({name for names in columns for name in names}) if all(columns) else []
    if kept_columns:
        options["only_columns"] = kept_columns
    for index, member in enumerate(members):
        if columns[index] != kept_columns:
            member.lose(
                "columns", f"the same columns are read from every source: {', '.join(kept_columns) or 'all'}"
            )
        if datasets[index] in datasets[:index]:
            member.lose("split", "this split is listed twice; list it once and repeat it with source_weights")
    test_size = mixture.take("test_split_size", float, 0.0)
    if 0 < test_size < 1:
        result.notes.append(
            "Held-out rows are chosen by a hash, so their share matches test_split_size only approximately."
        )
    if test_size < 1:
        return options | {"heldout_share": test_size}
    return options | {"num_heldout_rows": int(test_size)}


def _add_handbook_mixer(result: Conversion) -> dict[str, Any]:
    """Add the datasets of the handbook's older ``dataset_mixer``, and return the job's options.

    Splits with "train" in their name are trained on, and the other splits are held out.
    """
    mixer = result.config.enter("dataset_mixer")
    splits = result.config.take_list("dataset_splits") or ["train", "test"]
    for name in mixer.values:
        if mixer.take(name, float) != 1:
            mixer.lose(name, "all rows are read, not just the first; source_weights can take a random share")
    datasets = [Dataset(name, None, split) for name in mixer.values for split in splits]
    options = _add_rows(result, [dataset for dataset in datasets if "train" in dataset.split])
    if heldout := [dataset for dataset in datasets if "train" not in dataset.split]:
        result.add_datasets("eval_data", *heldout)
    return options


def _convert_truncation(result: Conversion, trainer: str) -> dict[str, Any]:
    config = result.config
    if trainer == "grpo":
        limit = config.take_positive("max_prompt_length", None)
        if limit is None:
            config.lose("max_prompt_length", f"prompts of more than {_LONG_TOKENS} tokens are dropped")
        return {"max_tokens": limit or _LONG_TOKENS, "max_prompt_tokens": limit or 0}
    key = "max_seq_length" if trainer == "sft" and "max_seq_length" in config.values else "max_length"
    config.ignore("max_length")
    options = {"max_tokens": config.take_positive(key, 1024)}
    # The key is present and null, which means no limit in TRL.
    if config.values.get(key, 0) is None:
        config.lose(key, f"a length limit is required, so rows are truncated at {_LONG_TOKENS} tokens")
        options["max_tokens"] = _LONG_TOKENS
    mode = "keep_start"
    if trainer == "orpo":
        if "max_prompt_length" in config.values:
            config.lose("max_prompt_length", "a long pair is truncated at its end, not within its prompt")
    elif trainer == "dpo" and config.values.keys() & {"max_prompt_length", "torch_dtype"}:
        mode = "keep_end"  # only TRL 0.x has these keys, and it has other defaults
        result.notes.append("The config uses keys of TRL 0.19, so that version's truncation defaults apply.")
        # An explicit null means no limit, while a missing key means 512.
        default = None if "max_prompt_length" in config.values else 512
        options["max_prompt_tokens"] = config.take_positive("max_prompt_length", default) or 0
    return options | {"truncation": config.take("truncation_mode", str, mode)}


def _convert_labels(result: Conversion) -> dict[str, Any]:
    config = result.config
    arguments = config.enter("dataset_kwargs")
    arguments.ignore("add_special_tokens append_concat_token")  # TRL 0.19 no longer reads them
    arguments.require(skip_prepare_dataset=False)
    if token := config.take("eos_token", str, ""):
        result.sections["new_tokens"] = {"stop_tokens": [token]}
        result.to_do.append(f"If the model already stops at {token}, delete the section new_tokens")
        if "eos_token" in config.peek("chat_template", str, ""):
            config.lose(
                "eos_token",
                "eos_token in the chat template still means the model's original token; replace it there "
                "with the new token",
            )
    labels = "completion" if config.take("completion_only_loss", bool, True) else "all"
    if config.take("assistant_only_loss", bool, False):
        labels = "generation"
        if "endgeneration" not in config.peek("chat_template", str, ""):
            config.lose(
                "assistant_only_loss",
                "unless the template has generation blocks, the loss covers each answer up to its end token",
            )
    return {"loss_on": labels, **_convert_column(config, "dataset_text_field", "text")}


def _convert_column(config: Section, key: str, standard_name: str) -> dict[str, Any]:
    name = config.take(key, str, standard_name)
    return {} if name == standard_name else {"columns": {standard_name: name}}
