# A served model on a cluster. The command fills in the model and submits it:
#
#     tokenmill serve MODEL --executor slurm --site NAME --set jobs.serve.resources.gpus=1
#     tokenmill serve MODEL --executor slurm --site NAME --tp 8    # one task with 8 GPUs, which starts its ranks
#
# SLURM starts the server again after preemption or the loss of its node; after the time limit, or an error, the
# next segment takes over.
name: serve
inputs: {}

jobs:
  serve:
    entry: tokenmill.serving.job.run
    layout: gang
    sharding: {mode: whole}
    resources: {tasks: 1, segments: 2, cpus: 4, memory_bytes: 16_000_000_000, time_seconds: 86_400}
