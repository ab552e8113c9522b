# A custom suite: prompt options of its benchmarks, primary metrics, and groups to average. Name it in the
# evaluation's config as `suite: school`, and give this file and those of its tasks as the input `tasks`.
kind: suite
name: school
asks:
  capitals: {formulation: letters}
  sums: {num_shots: 4, shots: sampled, seed: 1}
  arc_easy: {num_shots: 5}
metrics:
  capitals: accuracy_raw
groups:
  school: [capitals, arc_easy]
