# A hundred thousand shards of text extraction on twenty thousand cores of a busy cluster: node losses, preemptions, slow
# nodes. The recipe's inputs need not exist; tasks and limits are the recipe's:
#   tokenmill plan quickstart --run-dir D --simulate extraction --set jobs.extract.resources.time_seconds=14400
name: extraction on a busy cluster
machines:
  slots: 20000
  slots_per_node: 64
  max_tasks: 20000
  max_array_size: 1001
  starts_per_second: 44     # measured: one SLURM controller on two cores
  queue_wait_seconds: 300
  start_seconds: 10
  poll_seconds: 15
faults:
  kills_per_task_hour: 0.01
  preemptions_per_task_hour: 0.05
  node_losses_per_node_hour: 0.002
  slow_task_share: 0.002
  slow_factor: 20
only_named: true
compare: {packing: [1, 10, 100], tasks: [5000, 10000]}
jobs:
  extract:
    num_shards: 100000
    durations: {mean_seconds: 600, sigma: 0.4}
    overhead_seconds: 0.1
