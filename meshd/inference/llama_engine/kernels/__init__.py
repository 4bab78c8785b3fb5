"""meshd's CPU kernels, whose results are bit-identical across batch sizes, CPUs and operating systems.

Start at `translate`, which substitutes them into a graph, and `native`, which loads them. The C source is in ``c/``.
"""
