"""``tokenmill doctor``: check a cluster with a short distributed job, and diagnose what its ranks record.

    gang_size ──► job ──► rank ──► node_checks, kernel_checks, library_checks, link_checks, model_checks
              (config)      │      (timing, pairs; workloads has the models and layouts)
                            ▼
                         journal   one file per rank, rewritten at every check, so it survives a hang
                            ▼
                        evidence ──► diagnosis (findings, hardware) ──► tables, page

The job is a gang: all of its ranks start together. The subpackage ``recipe`` adds one more gang for each job
of a user's recipe. The modules that run on the ranks import torch, but those of the diagnosis do not, so the
diagnosis can run on a login node.

>>> from tokenmill.doctor.findings import slower_than_peers
>>> slower_than_peers({0: 700.0, 1: 690.0, 2: 350.0, 3: 710.0}, 0.85)
{2: 0.5}
"""
