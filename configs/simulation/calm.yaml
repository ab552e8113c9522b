# A cluster without failures and with a short queue: shows the cost of packing and start-up alone. Works for any recipe:
# where inputs exist, jobs get the shards that follow from them; else as many as their parents.
#   tokenmill plan RECIPE --run-dir D --simulate calm --from-run EARLIER_RUN
name: a calm cluster
machines:
  slots: 512
  slots_per_node: 32
  max_tasks: 512
  starts_per_second: 44
  queue_wait_seconds: 60
  start_seconds: 5
default:
  durations: {mean_seconds: 60, sigma: 0.3}
