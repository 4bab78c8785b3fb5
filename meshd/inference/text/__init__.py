"""Tokenization, chat templates, detokenization, and the parsing of reasoning and tool calls.

Start with `text`, which defines the interface. `worker` is the process that runs the tokenizer and the template, and
`client` is the daemon's side of it.
"""
