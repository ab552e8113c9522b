"""The driver of a run, which decides what to launch, when, and how to retry after a failure.

driver            polls the jobs and launches those that can run
driver_lock       allows one driver per run
preparation       updates the run folder before the first poll
changed_requests  cancels queued tasks whose resource request has changed
admission         decides whether a launch starts now, with the help of ``partners`` and ``sharing``
launch_watch      cancels dead, undersized or surplus launches, and handles launches that have ended
code_updates      chooses between a run's code snapshot and the current code
postmortem        finds why a launch ended, and chooses the resources of the next launch
preview           implements the dry run
trust             asks for confirmation before a run of another account is used

These words have a fixed meaning here and in the back ends:

tick        one poll of the executor and the job folders, with the launches that follow from it
epoch       the number of a driver in its run. Each new driver claims the next one, and the highest wins.
controller  a driver that runs as a job of the cluster
successor   a driver that continues a run without a command of the user, such as the controller that another
            controller submits shortly before its time limit
gate        a successor that only submits what it can, and exits
substitute  a controller that a running job has submitted, because the driver in the user's terminal died.
            It gives way as soon as the user starts a driver again.
scope       the jobs and shards that one driver polls and waits for. It is the whole run, unless several calls
            share the run, as those of ``map`` do.
partners    jobs that must run at the same time, such as the trainer and the sampler of GRPO
"""
