# The checks of a new cluster. The command fills in ranks and GPUs, runs it, and judges what the ranks recorded:
#
#     tokenmill doctor --site NAME --nodes 4
#
# It is tried once, since a failure is a result.
name: doctor
inputs: {}

jobs:
  doctor:
    entry: tokenmill.doctor.job.run
    layout: gang
    sharding: {mode: whole}
    resources: {tasks: 2, time_seconds: 1800, hang_seconds: 300, max_attempts: 1, max_lost: 1}
