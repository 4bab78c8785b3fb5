"""The platform tests: meshd on devices that this machine is not. `make test-NAME` runs test_NAME.py (CONTRIBUTING.md)."""
