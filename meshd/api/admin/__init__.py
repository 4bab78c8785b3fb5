"""The routes that change the room: its models, its devices and its invites."""
