"""Build SLURM batch scripts. No module in this package queries a cluster.

- ``request`` turns a job's resources into ``#SBATCH`` flags.
- ``arithmetic`` divides an array job's workers among nodes and SLURM jobs.
- ``script`` builds the script of a launch. ``command`` has the pieces that start pools and supervisors.
- ``mounts`` finds the folders that a container needs, and ``container_faults`` explains failed starts.
"""
