"""The text worker, a child process that runs a model's tokenizer and chat template.

Start with `__main__`, which dispatches requests to `tokenizer`.
"""
