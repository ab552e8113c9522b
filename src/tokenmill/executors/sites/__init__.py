"""Sites: the description of a cluster, which commands, reports and back ends read.

Nothing in this package calls a scheduler. Its main modules are:

site             a site's file: partitions, prices, secrets, mail
gpus             the hardware that a job gets on a site
container        the site's container, and the command that starts it
user_settings    the variables of the user's shell that jobs receive
fabric_settings  the variables among them that configure NCCL and libfabric
store_settings   the shell's S3 variables that jobs will lack
hostlist         lists of nodes, such as gpu[01-04]
"""
