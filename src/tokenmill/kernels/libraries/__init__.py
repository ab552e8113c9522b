"""The use of other libraries' kernels, each after a check on the GPU of the job."""

__all__: list[str] = []
