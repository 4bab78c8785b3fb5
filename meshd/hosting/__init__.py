"""The models of this node: which it serves, how it gets their weights, and when it loads and unloads their layers."""
