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
"""
