"""The parts of tools.faults.sites: a local cluster with the rules of a centre, and obstacles on it."""
