#!/bin/bash
# An sbatch that does not work on compute nodes, as at TACC.
if [ -n "${SLURMD_NODENAME:-}" ]; then
    echo "sbatch is not available on compute nodes; use a login node" >&2
    exit 1
fi
exec "$(type -ap sbatch | grep -vxF "$0" | head -n 1)" "$@"
