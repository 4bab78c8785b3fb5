"""The machines that the platform tests emulate or stand in for."""
