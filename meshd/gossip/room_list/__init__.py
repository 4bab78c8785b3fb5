"""The model list: a replicated table of the models that the room serves, and the digest that each name refers to.

Start with `table` for the merge rules, and then `service` for persistence and synchronisation.
"""
