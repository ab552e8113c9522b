# A site describes a cluster for one group of users, never a job. Copy this file, name it after
# your cluster, and delete what you do not need: every key has a default. `tokenmill site --probe NAME` writes a first
# one (docs/guide/slurm.md). `tokenmill schema site --comment` prints a first line with which editors check the keys.
#
#   tokenmill plan quickstart --run-dir /scratch/me/quickstart --site example ...

partition: cpu            # where jobs without GPUs run; the cluster's default if left out
gpu_partition: gpu        # where jobs with GPUs run; `partition` if left out
gpu_type: ""              # such as a100; any if empty
hardware: h100  # the GPUs, for estimates and budgets: a name in configs/hardware, or a file
account: my_group         # who is charged
qos: normal
constraint: ""            # node features that jobs need, as in sbatch --constraint
gpu_jobs: {}              # what differs for them, such as {account: my_gpus}; see docs/reference/clusters.md
network_interface: ""     # over which the ranks of a gang connect, such as ib0; found if empty

# Of your shell only PATH, HOME, USER, LANG, LC_ALL, SHELL, TMPDIR, the settings of caches, Hub, proxies, NCCL and
# libfabric, and these variables reach a job. Name PYTHONPATH if your own entries are there.
environment: [PYTHONPATH]
# Secrets are files on the nodes, of mode 0600; their values are written nowhere. {HF_TOKEN: /home/me/.hf_token}
secrets: {}
variables:                # set in every job; visible to all in the batch scripts
  OMP_NUM_THREADS: "1"
setup:                    # shell lines before the worker
  - module load python/3.11
python: /scratch/my_group/tokenmill/.venv/bin/python  # the submitting one if left out; same version there
container: null           # workers in an image: see example_apptainer.yaml and example_pyxis.yaml

scratch_bytes_per_node: 0 # room in TMPDIR of a node, which `plan` checks; 0: unknown
scratch_in_memory: false  # true if TMPDIR is a tmpfs
max_array_size: 0         # 0: ask `scontrol show config`
max_tasks: 500            # most workers in one launch of a job; leave it out to fill many whole nodes
flags:                    # sbatch flags without dashes, which replace ours; "" removes one
  mail-type: FAIL
srun_args: []             # further arguments of srun for gangs, such as --cpu-bind=cores in place of the binding to GPUs

signal_seconds: 120       # notice before the time limit, to save progress
poll_seconds: 15          # time between two polls of the queue
core_hour_cost: 0.0       # in any currency; `plan`, `status` and the report show the price
gpu_hour_cost: 0.0
notify: []                # get alerts, and a run's end: mailto:ADDRESS, file:PATH or env:NAME with a webhook's URL
tracking: {}              # for every recipe, such as {trackers: [wandb], entity: my-team, offline: true}
mail:                     # how mail leaves this site
  program: sendmail       # or an smtp_host, smtp_port
  sender: ""              # you at this host
