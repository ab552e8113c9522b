"""Pretraining in one process against nanoGPT, and on two ranks against torchtitan."""

from collections.abc import Iterator
from functools import partial

from tools.bench.commands import nanogpt
from tools.bench.headlines.parts import DATA
from tools.bench.headlines.timing import Setting, Side, Sizes, speed_row, time_sides
from tools.bench.two_ranks import sides
from tools.lib.meter import Usage, measure
from tools.lib.program import TOKENMILL, Row
from tools.lib.shakespeare import split

ONE_PROCESS = Sizes(10, 500, "steps")
TWO_RANKS = Sizes(4, 150, "steps")
TINY = Sizes(2, 4, "steps")


def measure_one_process(setting: Setting) -> Iterator[Row]:
    """Yield the rows of two models against nanoGPT. Compiling would slow both sides of so short a run."""
    folder = setting.folder
    out = folder / "out"
    inputs = split(DATA / "text/tinyshakespeare.jsonl.gz", folder / "shakespeare")
    nanogpt.write_peer_data(inputs, folder)
    data_run = folder / "shakespeare-tokens"
    measure([TOKENMILL, "run", nanogpt.write_data_recipe(inputs, folder), "--run-dir", data_run], data_run)

    def run_own(model: str, num_steps: int) -> tuple[Usage, int]:
        recipe = nanogpt.write_training_recipe(data_run, model, num_steps, is_compiled=False)
        usage = measure([TOKENMILL, "run", recipe, "--run-dir", out], out)
        return usage, nanogpt.count_parameters(out)

    def run_peer(num_steps: int) -> tuple[Usage, int]:
        command = nanogpt.build_peer_command(setting.peers / "nanoGPT", folder, num_steps, is_compiled=False)
        usage = measure(command, out)
        return usage, nanogpt.read_peer_parameters(usage.output)

    sizes = TINY if setting.is_tiny else ONE_PROCESS
    works = {
        "gpt2": f"pretraining a tiny GPT-2, {sizes.large} steps",
        "llama": "our usual Llama of that size",
    }
    runs: list[Side[int]] = [*(partial(run_own, model) for model in works), run_peer]
    with nanogpt.on_one_core():
        *timings, peer = time_sides(runs, sizes)
    for work, own in zip(works.values(), timings, strict=True):
        yield speed_row(work, own, peer, setting, is_same_work=nanogpt.is_same_size(own.result, peer.result))


def measure_two_ranks(setting: Setting) -> Iterator[Row]:
    """Yield the row of a pipeline with the 1F1B schedule. tools.bench.two_ranks has the other layouts."""
    latest = {}

    def run(index: int, num_steps: int) -> tuple[Usage, float]:
        python = setting.peers / "torchtitan/bin/python"
        latest[index] = sides.build_sides("1F1B", num_steps, setting.folder, python)[index]
        usage = measure(*latest[index])
        return usage, sides.read_losses(latest[index])[-1]

    sizes = TINY if setting.is_tiny else TWO_RANKS
    own, peer = time_sides([partial(run, 0), partial(run, 1)], sizes)
    has_equal_losses = sides.find_loss_difference(*latest.values()) <= sides.MAX_LOSS_DIFFERENCE
    work = f"1F1B on two ranks, 5M parameters, {sizes.large} steps"
    yield speed_row(work, own, peer, setting, is_same_work=has_equal_losses)
