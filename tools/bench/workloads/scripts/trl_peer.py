"""A user's script with TRL, set up for speed on a CPU; it reads job.json, and writes to the folder out."""

import json
import runpy
from pathlib import Path

import datasets
import transformers
import trl


def main() -> None:
    """Train, and save the model and a value of each step."""
    job = json.loads(Path("job.json").read_text())
    name = job["method"].upper()
    options = {
        "output_dir": "out",
        "max_steps": job["num_steps"],
        "learning_rate": job["learning_rate"],
        "lr_scheduler_type": "constant",
        "per_device_train_batch_size": job["batch_size"],
        "use_cpu": True,
        "bf16": False,
        "model_init_kwargs": {"dtype": "float32"},
        "activation_checkpointing": False,
        "pad_to_multiple_of": None,  # the default pads to 128 tokens, for cuDNN
        "save_strategy": "no",
        "report_to": "none",
        "logging_steps": 1,
    }
    arguments = {"train_dataset": datasets.Dataset.from_list(job["rows"])}
    # AutoTokenizer would drop the file's rule that splits off digits, and so give other ids for some rows.
    arguments["processing_class"] = transformers.PreTrainedTokenizerFast.from_pretrained(
        job["model"], padding_side="left"
    )
    if name == "SFT":
        options.update(train_sampling_strategy="sequential", padding_free=True, max_length=None)
    elif name == "DPO":
        # It has no padding-free mode, and one pair at a time has the least padding.
        options.update(per_device_train_batch_size=1, gradient_accumulation_steps=job["batch_size"])
        options.update(train_sampling_strategy="sequential", precompute_ref_log_probs=True)
    else:
        options.update(num_generations=job["num_samples"], max_completion_length=job["max_new_tokens"])
        options.update(shuffle_dataset=False, beta=0.05)
        arguments["reward_funcs"] = runpy.run_path("reward.py")["vowels"]
    config = getattr(trl, f"{name}Config")(**options)
    trainer = getattr(trl, f"{name}Trainer")(job["model"], args=config, **arguments)
    trainer.train()
    trainer.save_model()
    key = "completions/mean_length" if name == "RLOO" else "loss"
    values = [record[key] for record in trainer.state.log_history if key in record]
    Path("out/steps.json").write_text(json.dumps(values))


if __name__ == "__main__":
    main()
