# The cluster that slurm/local_cluster/start makes on this machine.
environment: [PATH, HOME, LANG, PYTHONPATH]
max_tasks: 64
signal_seconds: 30  # its time limits are minutes
poll_seconds: 0.5   # its controller has no other users
