"""The subcommands of `mass-equip`, such as equip, upgrade, rotate-key and remove. Start with `equip`."""
