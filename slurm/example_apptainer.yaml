# Workers in an Apptainer image; example.yaml explains the other keys, and docs/reference/clusters.md the mounts.
partition: cpu
gpu_partition: gpu
setup:                      # on the host, before the container starts
  - module load apptainer
variables:                  # replace those of the image
  OMP_NUM_THREADS: "1"
container:
  runtime: apptainer        # or singularity
  image: /scratch/my_group/images/tokenmill.sif  # with the tokenmill that submits
  python: python3           # in the image
  mounts: [/local/scratch]  # run folder, inputs and secrets are mounted without being named
  args: []                  # of `apptainer exec`; tasks with GPUs also get --nv, or gpu_args
