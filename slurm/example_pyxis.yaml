# Workers in a container of pyxis and enroot; example.yaml explains the other keys, and docs/reference/clusters.md
# the mounts.
partition: cpu
gpu_partition: gpu
variables:                  # replace those of the image
  OMP_NUM_THREADS: "1"
container:
  runtime: pyxis
  image: /scratch/my_group/images/tokenmill.sqsh  # from `enroot import`, with the tokenmill that submits
  python: python3           # in the image
  mounts: [/raid/scratch]   # run folder, inputs and secrets are mounted without being named
  args: [--no-container-entrypoint]  # of srun, for arrays and gangs
