# 2,000 cores of a shared cluster, with the shards and durations that follow from the recipe's inputs; with --pilot, measured ones.
#   tokenmill plan fineweb --run-dir D --simulate dump --set inputs.crawl=commoncrawl://CC-MAIN-2024-10 --set inputs.language_model=lid.176.ftz
name: 2,000 cores
from_workloads: true
machines:
  slots: 2000
  slots_per_node: 64
  max_tasks: 2000
  queue_wait_seconds: 120
  start_seconds: 10
  poll_seconds: 60
faults:
  preemptions_per_task_hour: 0.002
  slow_task_share: 0.002
  slow_factor: 3
compare: {packing: [], tasks: [2000], speculation: false}
default:
  durations: {mean_seconds: 60, sigma: 0.2}
