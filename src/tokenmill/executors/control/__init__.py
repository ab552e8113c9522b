"""Control of a run: what is launched, when, and again after which failure.

driver       polls the jobs and launches those that can run; driver_lock allows one per run
preparation  its changes to the run folder before the first poll; changed_requests: to the queue
admission    whether a launch starts now: by room (partners), shared allocations (sharing) and limits
launch_watch cancels launches that are dead, too small or surplus, and follows up on those that have ended
code_updates the choice between a run's frozen code and today's
postmortem   why a launch ended, and the resources of the next
preview      the dry run
trust        the notice and the question before another account's records are used
"""

__all__: list[str] = []
