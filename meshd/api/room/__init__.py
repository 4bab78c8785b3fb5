"""The routes that show the room and its models, and change nothing."""
