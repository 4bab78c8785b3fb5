"""GPU support for a stage: tests each GPU, budgets its memory and places the weights. Start at `budget`."""
