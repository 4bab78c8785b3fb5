"""The weights of a stage: how they get from the store to where they are multiplied."""
