"""Predict the sizes of jobs and choose their resources, before any of them starts.

forecast   predicts the inputs of jobs whose parents have not run yet
widths     chooses the tasks, time and memory of a launch
groups     chooses the jobs that share an allocation
scratch    finds a node's space for temporary files
shortages  warns of tasks that will need more memory, scratch space or time than any node has
estimate   the protocol by which a job's entry function predicts its time and memory, and checks its inputs
node_range adds both ends of a range of nodes to such an estimate
"""
