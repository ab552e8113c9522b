"""TRL's and PEFT's side of tools.compare.alignment; runs in an environment that has them.

TRL computes losses within long methods of its trainers. The lines in question are read from the installed
package and run on given log-probabilities, in float64.
"""

import json
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import peft
import torch
import transformers
import trl

LENGTHS = (3, 5, 2, 4, 5, 1, 4, 3)
"""Tokens of eight answers: four chosen and four rejected ones, or four answers to each of two prompts."""
TRL = Path(trl.__file__).parent
VARIANTS = (
    "grpo token group 0.2",
    "grpo sequence group 0.1",
    "grpo sequence group 0.1 masked",
    "dapo sequence batch 0.1",
    "dr_grpo token none 0.2",
    "dr_grpo token none 0.2 masked",
    "cispo token group 1.1",
    "cispo sequence batch 1.05 masked",
)
"""loss_type, importance_sampling_level, scale_rewards and epsilon_high."""
Case = tuple[str, dict[str, Any]]


class Options(SimpleNamespace):
    """A trainer or its config, in which whatever is not given is switched off."""

    def __getattr__(self, name: str) -> None:
        """None."""


def run_lines(path: Path, marks: tuple[str, ...], **names: Any) -> dict[str, Any]:
    """Execute the lines between the last two markers, which are searched in order; returns the scope."""
    text, offsets = path.read_text(), [0]
    for mark in marks:
        offsets.append(text.index(mark, offsets[-1] + 1))
    start, end = (text.rfind("\n", 0, offset) for offset in offsets[-2:])
    scope = {
        "torch": torch,
        "F": torch.nn.functional,
        "nn": torch.nn,
        "device": "cpu",
        "mode": "train",
        **names,
    }
    exec(textwrap.dedent(text[start:end]), scope)  # noqa: S102 - the installed peer
    return scope


class Losses:
    """Random inputs, and TRL's losses on them."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        old, values = -1 - 2 * torch.rand(8, 5), torch.randn(8, 5)
        near = {"new": old, "reference": old, "new_values": values}
        tensors = {name: each + 0.25 * torch.randn(8, 5) for name, each in near.items()}
        tensors |= {"old": old, "values": values, "rewards": torch.randn(8)}
        self.inputs = {name: each.double().round(decimals=2) for name, each in tensors.items()}
        self.mask = (torch.arange(5) < torch.tensor(LENGTHS)[:, None]).double()
        self.new, self.old = self.inputs["new"].requires_grad_(), self.inputs["old"]
        self.sums, self.reference = (
            (self.new * self.mask).sum(1),
            (self.inputs["reference"] * self.mask).sum(1),
        )
        self.accelerator = Options(device="cpu", gather_for_metrics=lambda each: each, num_processes=1)

    def result(self, loss: Any, by: Any = None, **more: Any) -> dict[str, Any]:
        """A loss with its gradient."""
        [gradient] = torch.autograd.grad(loss, self.new if by is None else by, retain_graph=True)
        tensors = {"loss": loss, "gradient": gradient, **more}
        return {name: each.round(decimals=12).tolist() for name, each in tensors.items()}

    def supervised(self) -> Iterator[Case]:
        """SFT and the reward model."""
        outputs = Options(log_probs=self.new * self.mask, label_mask=self.mask, logits=self.new[:, :1])
        variables = {"self": Options(args=Options(center_rewards_coefficient=0.01)), "outputs": outputs}
        marks = ("per_token_loss = -outputs.log_probs", "if self.aux_loss_enabled")
        scope = run_lines(TRL / "trainer/sft_trainer.py", marks, num_items_in_batch=None, **variables)
        yield "sft", self.result(scope["loss"])
        marks = ("rewards_chosen, rewards_rejected = ", 'if mode == "train"')
        scope = run_lines(TRL / "trainer/reward_trainer.py", marks, inputs={"margin": 0.3}, **variables)
        yield "reward model", self.result(scope["loss"])

    def paired(self) -> Iterator[Case]:
        """Losses of DPOTrainer."""
        names = ("chosen_logps", "rejected_logps", "ref_chosen_logps", "ref_rejected_logps")
        variables = dict(zip(names, (*self.sums.chunk(2), *self.reference.chunk(2)), strict=True))
        variables |= {
            "completion_mask": self.mask,
            "shift_completion_mask": self.mask,
            "per_token_logps": self.new,
        }
        marks = ("def _compute_loss(", "chosen_logratios = chosen_logps", "if self.aux_loss_enabled")
        for name in ("sigmoid", "hinge", "ipo", "robust", "apo_zero", "sigmoid sft"):
            trainer = Options(beta=2.0, label_smoothing=0.1, f_divergence_type="reverse_kl")
            trainer.loss_types, trainer.loss_weights = name.split(), [1.0] * len(name.split())
            yield (
                name,
                self.result(
                    run_lines(TRL / "trainer/dpo_trainer.py", marks, self=trainer, **variables)["loss"]
                ),
            )

    def other_preferences(self) -> Iterator[Case]:
        """SimPO, ORPO and KTO."""
        from trl.experimental import cpo, orpo

        trainer = Options(beta=2.0, label_smoothing=0.1, accelerator=self.accelerator, alpha=0.0)
        trainer.loss_type, trainer.simpo_gamma = "simpo", 0.5
        means = (self.sums / self.mask.sum(1)).chunk(2)
        yield "simpo", self.result(cpo.CPOTrainer.cpo_loss(trainer, *means)[0].mean())
        likelihood = self.sums[:4].sum() / self.mask[:4].sum()
        yield "orpo", self.result(-likelihood - orpo.ORPOTrainer.odds_ratio_loss(trainer, *means)[0].mean())
        vars(trainer).update(loss_type="kto", calculate_KL=True, desirable_weight=1.5, undesirable_weight=1.0)
        names = ("chosen_logps", "rejected_logps", "ref_chosen_logps", "ref_rejected_logps")
        variables = dict(zip(names, (*self.sums.chunk(2), *self.reference.chunk(2)), strict=True))
        variables |= {
            "KL_logps": self.old[:, 0],
            "ref_KL_logps": self.old[:, 0] - self.inputs["rewards"].abs(),
        }
        marks = ("def _compute_loss(", "ref_completion_logps =", "if self.calculate_KL", "self._metrics")
        scope = run_lines(TRL / "trainer/kto_trainer.py", marks, self=trainer, **variables)
        yield "kto", self.result(scope["losses"].mean())

    def grouped(self) -> Iterator[Case]:
        """RLOO and GRPO; and distillation, as the loss of GRPO with an advantage for each token."""
        trainer = Options(
            beta=0.05, epsilon_low=0.2, epsilon_high=0.2, scale_rewards="group", loss_type="dapo"
        )
        vars(trainer).update(importance_sampling_level="token", model=Options(), accelerator=self.accelerator)
        variables = {
            "self": trainer,
            "rewards": self.inputs["rewards"],
            "num_generations": 4,
            "entropy_mask": None,
        }
        variables |= {"completion_mask": self.mask, "mask": self.mask, "gather": lambda each: each}
        variables |= {"old_per_token_logps": self.old, "ref_per_token_logps": self.inputs["reference"]}
        variables |= {"per_token_logps": self.new, "nanstd": sys.modules["trl.trainer.utils"].nanstd}
        variables |= {"old_logps": (self.old * self.mask).sum(1), "num_items_in_batch": self.mask.sum()}
        path = TRL / "trainer/rloo_trainer.py"
        first = run_lines(path, ("if self.reward_clip_range:", "is_std_zero = "), **variables)
        scope = run_lines(path, ("def _compute_loss(", " logps = (per", "mode = "), inputs=first, **variables)
        yield "rloo", self.result(scope["loss"], advantages=first["advantages"])
        path = TRL / "trainer/grpo_trainer.py"
        first = run_lines(path, ("mean_grouped_rewards = torch.nanmean", "is_std_zero = "), **variables)
        marks = ("def _compute_loss(", 'advantages = inputs["advantages"]', "if self._entropy_bonus_enabled")
        for name in ("k3", "k3_ratio"):
            trainer.args = Options(use_bias_correction_kl=name == "k3_ratio")
            scope = run_lines(path, marks, inputs=first, **variables)
            yield f"grpo {name}", self.result(scope["loss"], advantages=first["advantages"])
        trainer.epsilon_high = 0.28
        yield "grpo clip_high", self.result(run_lines(path, marks, inputs=first, **variables)["loss"])
        kept = self.mask * (self.mask.sum(1, keepdim=True) < 5)  # answers of five tokens are truncated
        masked = variables | {"completion_mask": kept, "mask": kept, "num_items_in_batch": kept.sum()}
        yield "grpo masked", self.result(run_lines(path, marks, inputs=first | masked, **masked)["loss"])
        trainer.beta, by_token = 0.0, {**first, "advantages": self.inputs["reference"] - self.old}
        yield "distill", self.result(run_lines(path, marks, inputs=by_token, **variables)["loss"])

    def variants(self) -> Iterator[Case]:
        """GRPO with the options that a case's name gives; ``masked`` truncates answers of five tokens."""
        path = TRL / "trainer/grpo_trainer.py"
        marks = ("def _compute_loss(", 'advantages = inputs["advantages"]', "if self._entropy_bonus_enabled")
        for case in VARIANTS:
            loss_type, level, scale, high, *masked = case.split()
            trainer = Options(beta=0.05, epsilon_low=0.2, epsilon_high=float(high), max_completion_length=7)
            vars(trainer).update(loss_type=loss_type, importance_sampling_level=level, scale_rewards=scale)
            vars(trainer).update(model=Options(), accelerator=self.accelerator)
            trainer.args = Options(use_bias_correction_kl=True)
            mask = self.mask * (self.mask.sum(1, keepdim=True) < 5) if masked else self.mask
            variables = {"self": trainer, "rewards": self.inputs["rewards"], "num_generations": 4}
            variables |= {"mask": mask, "num_items_in_batch": mask.sum(), "entropy_mask": None}
            variables |= {"old_per_token_logps": self.old, "ref_per_token_logps": self.inputs["reference"]}
            variables |= {"per_token_logps": self.new, "nanstd": sys.modules["trl.trainer.utils"].nanstd}
            first = run_lines(path, ("mean_grouped_rewards = torch.nanmean", "is_std_zero = "), **variables)
            yield f"variant {case}", self.result(run_lines(path, marks, inputs=first, **variables)["loss"])

    def ppo(self, path: Path) -> Iterator[Case]:
        """PPO, on answers of full length: TRL puts the reward of a shorter one behind its end."""
        variables = run_lines(path, ("def masked_mean", "\nclass "), Any=Any)
        nothing, last = torch.zeros(8, 5, dtype=torch.bool), torch.full((8,), 4)
        variables |= {"padding_mask": nothing, "padding_mask_p1": nothing, "micro_batch_inds": slice(None)}
        variables |= {"sequence_lengths": last, "sequence_lengths_p1": last + 1, "responses": nothing}
        variables |= {"logprobs": self.old, "mb_logprobs": self.old, "ref_logprobs": self.inputs["reference"]}
        variables |= {
            "values": self.inputs["values"],
            "mb_values": self.inputs["values"],
            "new_logprobs": self.new,
        }
        variables |= {"scores": self.inputs["rewards"], "vpred": self.inputs["new_values"].requires_grad_()}
        for name, lam, clip in (("ppo", 0.95, 0.2), ("vanilla_pg", 1.0, 1e9)):
            args = Options(
                kl_estimator="k1", kl_coef=0.05, gamma=0.9, lam=lam, cliprange=clip, cliprange_value=0.2
            )
            scope = run_lines(path, ("logr = ref_logprobs", "empty_cache()"), args=args, **variables)
            scope |= {"mb_advantage": scope["advantages"], "mb_return": scope["returns"]}
            scope = run_lines(path, ("vpredclipped = ", "loss = pg_loss +"), **scope)
            yield name, self.result(scope["pg_loss"], advantages=scope["advantages"])
            yield f"{name} values", self.result(scope["vf_loss"], scope["vpred"])


def write_numbers(folder: Path, older: Path) -> None:
    """Write ``trl_numbers.json``, a case a line."""
    numbers = Losses()
    cases = [
        ("source", f"tools.compare.alignment, TRL {trl.__version__}; PPO: {next(older.glob('trl-*')).stem}"),
        ("inputs", {name: each.tolist() for name, each in numbers.inputs.items()} | {"lengths": LENGTHS}),
        *(*numbers.supervised(), *numbers.paired(), *numbers.other_preferences(), *numbers.grouped()),
        *numbers.variants(),
        *numbers.ppo(older / "trl/experimental/ppo/ppo_trainer.py"),
    ]
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in cases]
    (folder / "trl_numbers.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


def exchange_adapters(folder: Path) -> None:
    """Write logits without an adapter, with tokenmill's, and with one that is made and saved here."""
    packed = transformers.BitsAndBytesConfig(  # type: ignore[no-untyped-call]
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.float32
    )
    options = {"quantization_config": packed, "device_map": "cpu"} if "nf4" in folder.name else {}
    plain, first, second = (
        transformers.AutoModelForCausalLM.from_pretrained(folder / "base", dtype=torch.float32, **options)
        for _ in range(3)
    )
    config = peft.LoraConfig(r=4, lora_alpha=1, target_modules="all-linear", init_lora_weights=False)
    config.use_rslora, config.alpha_pattern, config.rank_pattern = True, {"o_proj": 2}, {"down_proj": 2}
    theirs = peft.get_peft_model(second, config)
    theirs.save_pretrained(folder / "theirs")
    models = {
        "plain": plain,
        "ours": peft.PeftModel.from_pretrained(first, folder / "ours"),
        "theirs": theirs,
    }
    with torch.no_grad():  # as in training: for inference bitsandbytes rounds to bfloat16 on some CPUs
        logits = {name: model.train()(torch.arange(3, 35)[None]).logits for name, model in models.items()}
    torch.save(logits, folder / "logits.pt")


if __name__ == "__main__":
    write_numbers(Path(sys.argv[1]), Path(sys.argv[2]))
    for base in sorted(Path(sys.argv[1]).glob("*/base")):
        exchange_adapters(base.parent)
