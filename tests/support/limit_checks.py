"""The findings of the check of jobs against a cluster's limits."""

from tokenmill.executors.refusals import RunCheck


def check_limits(policy, jobs):
    """Raise the refusal of jobs that can never start, or else return the risks."""
    check = RunCheck()
    policy.check_limits(jobs, check)
    check.raise_refusals()
    return check.risks
