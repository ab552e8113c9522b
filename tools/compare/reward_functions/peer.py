"""TRL's side of tools.compare.reward_functions: its GRPOTrainer, with given completions."""

import json
import sys
from pathlib import Path
from typing import Any

import datasets
import transformers
import trl

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from tools.lib import reward_forms


def train(folder: Path, case: str) -> dict[str, Any]:
    """Return the calls of the functions, and the reward and the logged metric of each step."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **sizes))
    options = trl.GRPOConfig(
        output_dir=str(folder / "trl"),
        max_steps=reward_forms.NUM_STEPS,
        per_device_train_batch_size=4,
        num_generations=2,
        logging_steps=1,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to=[],
    )
    trainer = trl.GRPOTrainer(
        model=model,
        reward_funcs=list(reward_forms.FUNCTIONS),
        args=options,
        train_dataset=datasets.Dataset.from_list(reward_forms.build_rows(case)),
        processing_class=tokenizer,
    )
    generate = trainer._generate_single_turn

    def give_completions(*arguments: Any, **more: Any) -> tuple[Any, ...]:
        return (reward_forms.build_completions(case) * 2, *generate(*arguments, **more)[1:])

    trainer.generation_config.max_new_tokens = 1
    trainer._generate_single_turn = give_completions
    reward_forms.CALLS.clear()
    trainer.train()
    steps = [[each["reward"], each["stage"]] for each in trainer.state.log_history if "reward" in each]
    return {"calls": reward_forms.CALLS, "steps": steps}


if __name__ == "__main__":
    for name in reward_forms.CASES:
        own = Path(sys.argv[1], name)
        (own / "trl.json").write_text(json.dumps(train(own, name)))
