"""meshd's own kernels for processors: the same bits for any batch, on every processor and system. The C source is in ``c/``."""
