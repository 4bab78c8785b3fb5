"""The layout of ``meshd --help``: commands in groups, and examples under the everyday ones."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

GROUPS: Final = {
    "Everyday Commands": ("run", "search", "pull", "list", "ps", "stop", "launch", "invite", "join", "status"),
    "Model Commands": ("ask", "chat", "show", "models", "cp", "rm", "verify", "cache"),
    "Room Commands": ("dashboard", "doctor", "peers", "hive", "routes", "logs", "upgrade", "wait", "key", "remote"),
    "Device Commands": ("start", "restart", "drain", "resume", "leave", "service", "install", "uninstall", "identity"),
    "Planning and Measuring Commands": ("demo", "selftest", "bench", "plan"),
}
RARE_COMMANDS: Final = ("elect", "qspec")  # The help lists these commands by name only, below the groups.
EXAMPLES: Final = {
    "run": ("run smollm2-135m", 'run smollm2-135m "Why is the sky blue?"', "run ./model.gguf --here"),
    "search": ("search qwen",),
    "pull": ("pull smollm2-360m", "pull Qwen/Qwen3-4B-GGUF:Q8_0", "pull ./model.gguf"),
    "list": ("list", "list --json"),
    "ps": ("ps", "ps --url http://10.0.0.11:8090"),
    "stop": ("stop smollm2-135m", "stop smollm2-135m --room", "stop"),
    "rm": ("rm smollm2-135m", "rm smollm2-135m --room"),
    "cp": ("cp smollm2-135m gpt-3.5-turbo",),
    "ask": ("ask why is the sky blue", 'ask "Name a colour." --model smollm2-360m', "ask - < question.txt"),
    "chat": ("chat", 'chat --model smollm2-360m --system "Answer in French."'),
    "launch": ("launch claude", 'launch codex --model qwen3-4b -- exec "Fix the tests."', "launch aider --print"),
    "invite": ("invite", "invite --ask-only --ttl 8h", "invite --revoke"),
    "join": ("join LINK", "join LINK --at-boot"),
    "status": ("status", "status --all", "status --watch --url http://10.0.0.11:8090"),
}


class GroupedHelp(TyperGroup):
    """A typer group that lists commands under the headings in `GROUPS`, and appends `EXAMPLES` to their help."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        for name, command in self.commands.items():
            if name in EXAMPLES:
                lines = (f"  meshd {example}" for example in EXAMPLES[name])
                # The \b marker stops typer from rewrapping the lines.
                command.epilog = "\n".join(("\b", "Examples:", *lines))

    # The arguments are `Any` because typer does not export their types.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        del ctx
        left = {name: command for name, command in self.commands.items() if not command.hidden}
        width = max(map(len, left))
        text_width = formatter.width - 6 - width
        for heading, names in {**GROUPS, "Other Commands": tuple(left)}.items():
            if rows := [
                (name.ljust(width), left.pop(name).get_short_help_str(text_width)) for name in names if name in left
            ]:
                with formatter.section(heading):
                    formatter.write_dl(rows)
        formatter.write_paragraph()
        formatter.write_text(f"Rarely needed: {', '.join(RARE_COMMANDS)}.")
        formatter.write_text("meshd COMMAND --help explains a command.")
