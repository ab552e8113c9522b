"""The job of the recipe ``mixture`` that trains the swarm: many small runs that differ in mixture and seed.

The job ``design`` lists the runs. Each shard of this job trains some of them, and measures their loss on
every target text and benchmark.

inputs   design, tokens    the list of runs, and the token shards of the sources
         targets, answers  the same as the design job had
outputs  runs/NNNNN.json   a shard's runs, each with its loss on every target, or null if it diverged
"""

from dataclasses import dataclass, replace
from typing import Literal, Self

from tokenmill import storage
from tokenmill.config.values import Place, build
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.migrations.options import upgrade_options
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.mixing.answers import AnswerWindows, read_answers
from tokenmill.training.mixing.design import DEFAULT_UNIT
from tokenmill.training.samples.sources import folders_as_inputs
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class SwarmConfig:
    """Options for the small training runs of a mixture search."""

    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train on."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for the CPU. The design shrinks the runs."""
        return replace(self, device="cpu")


@role("experiment")
@ports(
    lambda _: Ports(
        needs=("design", "tokens"), takes=("targets", "answers"), gives=("runs",), packages=("torch",)
    )
)
def run(config: SwarmConfig, task: Task) -> None:
    """Train this shard's share of the small runs. Use ``mode: count``, ideally with one shard per run.

    Raises:
        TaskStopped: a stop was requested; the next attempt starts the shard over.
    """
    from tokenmill.training.trial import run_trial  # torch takes seconds to import

    url = task.inputs("design")[0].url
    resources = task.job.resources
    design = storage.read_json(url)
    training = build(TrainerConfig, upgrade_options(design["training"]), Place(url))
    training = replace(training, device=config.device, num_threads=resources.cpus)

    # The design lists the target texts before the benchmarks, which is the order of a trial's losses.
    answers = read_answers(task)
    unit_factors = design.get("factors", dict.fromkeys(design["targets"], 1.0))  # from nats per token
    text_inputs = [f"targets/{name}" for name in design["targets"] if name not in answers]
    benchmark_streams = [
        AnswerWindows(answers[name], training.seq_len) for name in design["targets"] if name in answers
    ]

    rows = []
    for planned in design["runs"][task.shard.index :: task.num_shards]:
        mixture = {f"tokens/{name}": weight for name, weight in planned["weights"].items()}
        run_config = replace(training, mixture=mixture, seed=planned["seed"])
        with folders_as_inputs(task, ("tokens", "targets")):
            trial = run_trial(
                run_config, task, planned["name"], heldout_inputs=text_inputs, streams=benchmark_streams
            )
        # Not strict, since a run that has diverged has no losses.
        target_losses = zip(design["targets"], trial.losses, strict=False)
        losses = {name: loss * unit_factors[name] for name, loss in target_losses}
        rows.append(planned | {"losses": losses or None, "unit": design.get("unit", DEFAULT_UNIT)})
        task.counters.add("trainings" if losses else "diverged_trainings", 1)
        task.log.info("%s, %.0f s", rows[-1], trial.seconds)
    with task.output(f"runs/{task.shard_name}.json") as file:
        file.write(storage.dump_json(rows))
