# Cluster: Health checks of nodes, kernels and interconnect
#
# The command doctor fills in ranks and GPUs, runs this recipe, and diagnoses what the ranks recorded. The job is not
# retried, since a failure is a result.
#
#     tokenmill doctor
#
# Four nodes of a cluster: --site mine --nodes 4
name: doctor
inputs: {}

jobs:
  doctor:
    entry: tokenmill.doctor.job.run
    layout: gang
    sharding: {mode: whole}
    resources: {tasks: 2, time_seconds: 1800, hang_seconds: 300, max_attempts: 1, max_lost: 1}
