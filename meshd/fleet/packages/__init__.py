"""Selects, builds and installs the wheels and llama.cpp builds for each device. Start with `installer`."""
