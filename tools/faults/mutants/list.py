"""Eleven faults that trainers have had, as small changes of ours, and the tests that must notice them."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """A fault."""

    name: str
    file: str
    """Path below src/tokenmill."""
    old: str
    """Text that is there once."""
    new: str
    """Its replacement."""
    tests: tuple[str, ...]
    """Ids of tests, below tests, of which one must fail."""


def _parity(*cells: str) -> tuple[str, ...]:
    return tuple(
        f"training/test_parity.py::test_two_rank_layouts_match_single_process[{cell}]" for cell in cells
    )


MUTANTS = (
    Mutant(
        name="sequence parallel norms are not summed",
        file="parallel/tensor_parallel.py",
        old='sums=("tp",) if layout.sequence_parallel else (),',
        new="sums=(),",
        tests=_parity("llama tied-tp+sp"),
    ),
    Mutant(
        name="every rank divides by its own tokens",
        file="training/learner.py",
        old="int(all_reduce(local_count, self.model.layout.data).item())",
        new="int(local_count.item())",
        tests=_parity("llama tied-dp"),
    ),
    Mutant(
        name="z-loss without the maximum",
        file="kernels/cross_entropy.py",
        old="(normaliser - label_logits + z_loss * normaliser.square())",
        new="(normaliser - label_logits + z_loss * (normaliser - scores.amax(-1, keepdim=True)).square())",
        tests=(
            "kernels/test_cross_entropy.py::test_z_loss_adds_the_squared_log_normaliser_to_cross_entropy",
            "kernels/test_cross_entropy.py::test_vocab_parallel_cross_entropy_matches_the_reference",
        ),
    ),
    Mutant(
        name="a row bias is added by every rank",
        file="parallel/tensor_parallel.py",
        old="outputs = leave(self._multiply(inputs, None), self._layout)\n"
        "        return outputs if self.bias is None else outputs + self.bias",
        new="return leave(functional.linear(inputs, self.weight, self.bias), self._layout)",
        tests=_parity("llama untied-tp"),
    ),
    Mutant(
        name="a tied output layer goes stale on another stage",
        file="parallel/data_parallel.py",
        old="all_reduce(next(iter(local_gradients.values())), embed_group)",
        new="pass",
        tests=_parity("llama tied-pp-1f1b"),
    ),
    Mutant(
        name="the last bucket is not waited for",
        file="parallel/data_parallel.py",
        old="for bucket in self._buckets:\n            assert bucket.pending is not None",
        new="for bucket in self._buckets[:-1]:\n            assert bucket.pending is not None",
        tests=("parallel/test_data_parallel.py::test_finish_step_waits_for_the_last_gradient_bucket",),
    ),
    Mutant(
        name="zigzag positions count from the rank's own start",
        file="training/parallel_model.py",
        old="positions = local_positions(self._seq_len, layout.cp, layout.context_order)",
        new="positions = torch.arange(self._seq_len // layout.cp.size, device=self.device)",
        tests=_parity("llama tied-cp-zigzag"),
    ),
    Mutant(
        name="experts are balanced over a batch",
        file="models/experts.py",
        old="all_reduce(token_counts_be.to(probabilities_bse.dtype), group)",
        new="all_reduce(token_counts_be.to(probabilities_bse.dtype), group)\n"
        "        token_counts_be = token_counts_be.mean(dim=0).expand_as(token_counts_be).contiguous()",
        tests=(
            "models/test_mixers.py::test_moe_and_mamba_loss_and_gradients_on_two_ranks_match_one_process[experts-dp]",
        ),
    ),
    Mutant(
        name="gradients of keys stop one rank before their owner",
        file="parallel/context_parallel.py",
        old="assert grad_exchange is not None\n        grad_key, grad_value = grad_exchange.wait()",
        new="assert grad_exchange is not None\n        grad_exchange.wait()",
        tests=_parity("llama tied-cp-contiguous", "llama tied-cp-zigzag"),
    ),
    Mutant(
        name="replicas count twice in the norm",
        file="parallel/data_parallel.py",
        old="if rows.placement.is_owner:",
        new="if rows.values.numel():",
        tests=_parity("llama tied-tp"),
    ),
    Mutant(
        name="the order of the data depends on the data parallel ranks",
        file="training/learner.py",
        old="deal_microbatches(self.samples_of(step), ",
        new="deal_microbatches(self.samples_of(step * dp.size), ",
        tests=_parity("llama tied-dp"),
    ),
)
