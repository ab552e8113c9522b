"""Check the ``#SBATCH`` lines of a batch script without submitting it.

    user's script ─ reading ─► BatchHeader ─ request ─► NodeRequest ─ planned ─► PlannedAllocation
                       │                                                 │
                    options, the options of sbatch                     trial, sbatch --test-only

A dry run with ``--batch-script FILE`` plans for the ``PlannedAllocation``, and checks the paths in the
header. ``mistakes`` finds the lines that sbatch accepts, but that cannot be meant. The SLURM executor uses
``trial`` for the scripts that it writes itself. ``node_range`` finds the range of nodes that a running script
has asked for.
"""
