"""Admission control: verifies a joining node's arithmetic with probes against the qspec, and keeps the verdicts."""
