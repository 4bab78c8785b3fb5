"""GPU support for a stage: testing each GPU, budgeting its memory, and placing the weights."""
