"""Prometheus metrics.

`instruments` updates metrics from events, requests and steps. `collector` reads other components' counters at scrape time. Names
follow Prometheus' conventions: base units (seconds, bytes), and ``_total`` for counters. Labels never contain prompt data.
"""
