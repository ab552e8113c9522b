"""TRL's side of tools.compare.converted_trainings; runs in an environment that has TRL and PEFT."""

import json
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import datasets
import numpy as np
import peft
import tokenizers
import torch
import transformers
import trl

TEMPLATE = (
    "{% for each in messages %}<{{ each.role }}>\n{{ each.content + eos_token + '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>\n{% endif %}"
)


def write_model(folder: Path) -> None:
    """Write a tiny Llama whose tokens are bytes."""
    tokens = ["</s>", "<pad>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE({each: n for n, each in enumerate(tokens)}, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token=tokens[0], pad_token=tokens[1], chat_template=TEMPLATE
    ).save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    config = transformers.AutoConfig.for_model(
        "llama", vocab_size=len(tokens), bos_token_id=None, eos_token_id=0, initializer_range=0.1, **sizes
    )
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)


class EpochSampler(torch.utils.data.Sampler[int]):
    """The permutations of tokenmill in place of torch's, over sequences that TRL has shuffled once."""

    def __init__(self, size: int, seed: int) -> None:
        self.places = np.argsort(np.random.default_rng(seed).permutation(size))
        self.seed = seed
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        """The trainer calls this before each epoch."""
        self.epoch = epoch

    def __len__(self) -> int:
        return len(self.places)

    def __iter__(self) -> Iterator[int]:
        return iter(np.random.default_rng([self.seed, self.epoch]).permutation(self.places).tolist())


def pack(folder: Path) -> None:
    """Write the numbers of the rows in each packed sequence."""
    given = json.loads((folder / "lengths.json").read_text())
    ids = [np.full(length, number) for number, length in enumerate(given["lengths"])]
    rows = datasets.Dataset.from_dict({"input_ids": ids})
    found = []
    for limit, num_parts, shuffle in given["cases"]:
        ordered = rows.shuffle(seed=42) if shuffle else rows
        packed = trl.pack_dataset(ordered, limit, map_kwargs={"num_proc": num_parts})
        found.append([list(dict.fromkeys(each)) for each in packed["input_ids"]])
    (folder / "sequences.json").write_text(json.dumps(found))


def train(folder: Path) -> None:
    """Train as the handbook's scripts do, and write the records of the steps."""
    given = json.loads((folder / "peer.json").read_text())
    config = given["config"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(config["model_name_or_path"])
    tokenizer.chat_template = config.pop("chat_template", tokenizer.chat_template)
    del config["dataset_name"]
    # transformers has renamed these two since the configs were published.
    config |= {"dtype": config.pop("torch_dtype"), "warmup_steps": config.pop("warmup_ratio")}
    config |= {"output_dir": str(folder / "trl"), "train_sampling_strategy": "sequential"}
    if config.get("packing_strategy") == "ffd":  # TRL has renamed it
        config["packing_strategy"] = "bfd"
    names = [each.name for each in fields(trl.ModelConfig) if each.name in config]
    model = trl.ModelConfig(**{name: config.pop(name) for name in names})
    kind = given["trainer"].upper()
    trainer = getattr(trl, f"{kind}Trainer")(
        model=model.model_name_or_path,
        args=getattr(trl, f"{kind}Config")(model_init_kwargs={"dtype": model.dtype}, **config),
        train_dataset=datasets.Dataset.from_list(given["rows"]),
        processing_class=tokenizer,
        peft_config=trl.get_peft_config(model),
    )
    if model.use_peft:
        peft.set_peft_model_state_dict(trainer.model, peft.load_peft_weights(str(folder / "adapter")))
    if config.get("packing"):
        trainer._get_train_sampler = lambda rows: EpochSampler(len(rows), config["seed"])
    trainer.train()
    steps = [each for each in trainer.state.log_history if "loss" in each]
    (folder / "steps.json").write_text(json.dumps(steps))


if __name__ == "__main__":
    for path in sys.argv[2:]:
        {"model": write_model, "train": train, "pack": pack}[sys.argv[1]](Path(path))
