"""Optional libraries of GPU kernels: their import, and the rules for using them."""

__all__: list[str] = []
