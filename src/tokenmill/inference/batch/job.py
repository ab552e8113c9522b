"""Batch inference job over any number of rows: documents, tables, or an OpenAI batch file.

    documents, JSON lines, Parquet ──▶ prompts ──▶ model of a checkpoint ──▶ documents
    batch file of OpenAI's API ──────▶ requests ─┘ or a served one       └─▶ results, a batch file

The module ``answers`` saves every answer as it arrives, so a killed attempt loses only the rows in flight.

The samples of a row share the prefill of their prompt. On one core, SmolLM2-135M-Instruct took 24 s for
``--samples 8 --max-new-tokens 32`` of four prompts of 500 tokens, and 79 s for 32 different prompts.
"""

from tokenmill.executors.planning.estimate import checker
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.samples import SAMPLES_PORT
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload

_MODEL_INPUTS = ("checkpoint", "tokenizer")


def _ports(config: BatchConfig) -> Ports:
    """Return the job's inputs and outputs. It needs model files and torch only if it has no endpoint."""
    is_local = config.endpoint is None
    writer = config.writer
    document_ports = (writer.port, writer.rejected_port, *((SAMPLES_PORT,) if config.num_samples else ()))
    return Ports(
        needs=(config.reader.input, *(_MODEL_INPUTS if is_local else ())),
        gives=("results",) if config.format == "openai" else document_ports,
        reasons=dict.fromkeys(_MODEL_INPUTS, "connect it to a model, or set jobs.JOB.config.endpoint"),
        packages=("torch",) if is_local else (),
    )


@checker(check_model_inputs)
@role("batch_generation")
@ports(_ports)
@workload(lambda _: Workload(max_shard_bytes=1_000_000))
@Preloads(("tokenmill.inference.batch.shard",))
def run(config: BatchConfig, task: Task) -> None:
    """Generate one or several answers for each input row, with a checkpoint or a served model.

    Inputs: the rows (``documents`` by default), and ``checkpoint`` and ``tokenizer`` unless there is an
    endpoint.

    Raises:
        ConfigError: a value is invalid, or the endpoint rejects the API key or the model name.
        IdentityError: the tokenizer is not the model's.
        InputError: more rows have no answer than the job tolerates.
        EndpointError: the served model does not answer.
    """
    from tokenmill.inference.batch.shard import write  # deferred: torch takes seconds to import

    write(config, task)
