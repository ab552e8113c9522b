# Inference: OpenAI-compatible server as a SLURM job
#
# The command serve fills in the model and submits this recipe. SLURM restarts the server after preemption or the loss
# of its node; after the time limit, or an error, the next segment takes over.
#
#     tokenmill serve MODEL --site NAME --gpus 1
#
# Tensor parallelism: --tp 8 instead of --gpus gives one task with 8 GPUs, which starts its ranks.
name: serve
inputs: {}

jobs:
  serve:
    entry: tokenmill.serving.job.run
    layout: gang
    sharding: {mode: whole}
    resources: {tasks: 1, segments: 2, cpus: 4, memory_bytes: 16_000_000_000, time_seconds: 86_400}
