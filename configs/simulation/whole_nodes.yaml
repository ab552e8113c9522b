# 20,000 workers at a centre that gives whole nodes of 128 cores and runs 200 jobs of a user.
#   tokenmill plan fineweb --run-dir D --simulate whole_nodes --set inputs.crawl=commoncrawl://CC-MAIN-2024-10 --set inputs.language_model=lid.176.ftz
name: 20,000 workers on whole nodes
from_workloads: true
machines:
  slots: 25600
  slots_per_node: 128
  memory_bytes_per_node: 512_000_000_000
  whole_nodes: true
  max_jobs: 200
  max_tasks: 20000
  queue_wait_seconds: 120
  start_seconds: 10
  poll_seconds: 60
faults:
  kills_per_task_hour: 0.002
  slow_task_share: 0.002
  slow_factor: 3
compare: {packing: [], tasks: [20000], speculation: false}
default:
  durations: {mean_seconds: 60, sigma: 0.2}
