"""The room's list of models: one replicated table that says what the room serves and what each name means."""
