"""Admission control verifies that a node computes correctly before requests are routed to it.

Probes compare its outputs with the model's qspec (recorded reference outputs). Start with `service`, and then `qspec`.
"""
