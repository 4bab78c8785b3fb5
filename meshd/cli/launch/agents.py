"""The coding agents that `meshd launch` supports, and the settings that point each one at a room."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Final

# A launched coding agent sends its name to the node in this HTTP header.
_HEADER: Final = "X-Mesh-Agent"
# This environment variable passes the room's API key to a coding agent.
_KEY: Final = "MESHD_API_KEY"
# Coding agents get this request timeout. It can be long, because the node aborts requests that make no progress.
_TIMEOUT_S: Final = 24 * 3600
_TIMEOUT_MS: Final = 1000 * _TIMEOUT_S
_MAX_OUTPUT_TOKENS: Final = 32_000
# With a shorter context than this, Claude Code's token reserve makes it compact the conversation every few calls.
_CLAUDE_MIN_AUTO_COMPACT_CONTEXT: Final = 50_000
# These are the suffixes of the CLAUDE_CODE_USE_* variables, which select other providers and are unset.
_CLAUDE_CLOUDS: Final = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "GATEWAY*", "ANTHROPIC_*")
_OPENCODE_AGENTS: Final = ("build", "plan", "general", "explore", "compaction")


@dataclass(frozen=True, slots=True)
class AgentTarget:
    """The node and model that an agent should use.

    Generated settings files are written to `folder`. `past_proxies` holds the environment variables that bypass proxies
    for the node, and `trust` holds those that make the agent trust the node's certificate.
    """

    url: str
    model: str
    context: int
    sees: bool
    folder: PurePath
    past_proxies: Mapping[str, str] = field(default_factory=dict)
    trust: Mapping[str, str] = field(default_factory=dict)

    @property
    def answer_tokens(self) -> int:
        """The maximum response length in tokens. Agents reserve this much of the context."""
        return min(self.context // 4, _MAX_OUTPUT_TOKENS)


@dataclass(frozen=True, slots=True)
class AgentSetup:
    """The environment variables, arguments and files that configure an agent, excluding the API key.

    Arguments contain no double quotes, for compatibility with cmd.exe.
    """

    variables: Mapping[str, str] = field(default_factory=dict)
    arguments: Sequence[str] = ()
    files: Mapping[PurePath, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Agent:
    """Describes how to install, configure and start one coding agent."""

    program: str
    install: str
    setup: Callable[[AgentTarget], AgentSetup]
    key_variable: str
    prompt_tokens: int  # This is the approximate length of the agent's first prompt.
    batch_words: tuple[str, ...]  # Any of these arguments makes the agent run one task without its terminal UI.
    trust_variable: str  # This environment variable names the agent's CA bundle.
    # This is false if the agent rejects a CA with IP address name constraints, as Bun's TLS does.
    takes_address_limits: bool = True
    calls_tools: bool = True
    # Environment variables matching these patterns are removed, because they would select another provider or login.
    unset: tuple[str, ...] = ()
    # These flags, settings and subcommands are rejected, because they send requests to another provider or server.
    elsewhere: tuple[str, ...] = ()
    subcommands: tuple[str, ...] = ()  # These subcommands use the room, and may be followed by a prompt.
    value_flags: tuple[str, ...] = ()  # These flags take a value, so the next argument is never a subcommand.
    # If one of these flags follows a subcommand, the agent may ignore all uses of it before the subcommand.
    setting_flags: tuple[str, ...] = ()
    settings_variable: str = ""  # This environment variable holds JSON settings, and the user may also have set it.
    # This flag takes JSON or the path of a JSON file. The agent uses only its last occurrence.
    settings_file_flag: str = ""


def _claude(target: AgentTarget) -> AgentSetup:
    roles = ("MODEL", "DEFAULT_FABLE_MODEL", "DEFAULT_OPUS_MODEL", "DEFAULT_SONNET_MODEL", "DEFAULT_HAIKU_MODEL")
    variables = {
        "ANTHROPIC_BASE_URL": target.url,
        "ANTHROPIC_CUSTOM_HEADERS": f"{_HEADER}: claude",
        **{f"ANTHROPIC_{role}": target.model for role in roles},
        "CLAUDE_CODE_SUBAGENT_MODEL": target.model,
        # Without this, a provider in the user's settings takes precedence.
        "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1",
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(target.context),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(target.answer_tokens),
        "API_TIMEOUT_MS": str(_TIMEOUT_MS),
        "CLAUDE_STREAM_IDLE_TIMEOUT_MS": str(_TIMEOUT_MS),
        "CLAUDE_ASYNC_AGENT_STALL_TIMEOUT_MS": str(_TIMEOUT_MS),
        "CLAUDE_CODE_DISABLE_AGENT_VIEW": "1",  # Agent view runs sessions in a server that would outlive this launch.
        "CLAUDE_CODE_TOTAL_TOKENS_REMINDER": "off",  # The reminder would add a system message after each tool result.
        # These two features would change the prompt prefix, causing cache misses.
        "CLAUDE_CODE_ATTRIBUTION_HEADER": "0",
        "CLAUDE_CODE_DISABLE_AUTO_MEMORY": "1",
        # These features send extra requests, which would slow the room down.
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "CLAUDE_CODE_DISABLE_TERMINAL_TITLE": "1",
        "CLAUDE_CODE_ENABLE_PROMPT_SUGGESTION": "false",
        "CLAUDE_CODE_ENABLE_AWAY_SUMMARY": "0",
    }
    if target.context < _CLAUDE_MIN_AUTO_COMPACT_CONTEXT:
        # With this setting, Claude Code compacts only when the node rejects a prompt as too long.
        variables["CLAUDE_CODE_DISABLE_UNKNOWN_MODEL_WINDOW_ENFORCEMENT"] = "1"
    settings = {
        "disableAutoMode": "disable",  # In auto mode, the room's model would decide whether commands are safe.
        "permissions": {"deny": ["WebSearch"]},  # Web search runs at the provider, and meshd does not offer it.
        # The variables are repeated here to override any in the user's settings.
        "env": {**variables, **target.past_proxies},
    }
    file = target.folder / "meshd-claude-settings.json"
    return AgentSetup(variables, ["--settings", str(file)], {file: json.dumps(settings)})


def _codex(target: AgentTarget) -> AgentSetup:
    settings = {
        "model": f"'{target.model}'",
        "model_context_window": target.context,
        "model_provider": "meshd",
        "model_providers.meshd.name": "meshd",
        "model_providers.meshd.base_url": f"{target.url}/v1",
        "model_providers.meshd.env_key": _KEY,
        f"model_providers.meshd.http_headers.{_HEADER}": "codex",
        "model_providers.meshd.stream_idle_timeout_ms": _TIMEOUT_MS,
        "tui.auto_recap": "false",
        "tui.terminal_title": "[]",
    }
    return AgentSetup(arguments=[word for name, value in settings.items() for word in ("-c", f"{name}={value}")])


def _opencode(target: AgentTarget) -> AgentSetup:
    options = {
        "baseURL": f"{target.url}/v1",
        "apiKey": f"{{env:{_KEY}}}",
        "headers": {_HEADER: "opencode"},
        **dict.fromkeys(("timeout", "headerTimeout", "chunkTimeout"), _TIMEOUT_MS),
    }
    model = {
        "limit": {"context": target.context, "output": target.answer_tokens},
        "modalities": {"input": ["text", "image"] if target.sees else ["text"], "output": ["text"]},
    }
    name = f"meshd/{target.model}"
    provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {target.model: model}}
    settings = {
        "provider": {"meshd": provider},
        "enabled_providers": ["meshd"],
        "model": name,
        "small_model": name,
        "agent": {**{agent: {"model": name} for agent in _OPENCODE_AGENTS}, "title": {"disable": True}},
        "share": "disabled",  # Otherwise, a user setting could upload every session.
    }
    return AgentSetup({"OPENCODE_CONFIG_CONTENT": json.dumps(settings), "OPENCODE_DISABLE_TERMINAL_TITLE": "1"})


def _aider(target: AgentTarget) -> AgentSetup:
    name = f"openai/{target.model}"
    limits = {"max_input_tokens": target.context, "max_output_tokens": target.answer_tokens}
    metadata = {name: {**limits, "litellm_provider": "openai", "mode": "chat", "supports_vision": target.sees}}
    for_any_model = {"api_base": f"{target.url}/v1", "extra_headers": {_HEADER: "aider"}}
    settings = [{"name": "aider/extra_params", "extra_params": for_any_model}]
    metadata_file = target.folder / "meshd-aider-metadata.json"
    settings_file = target.folder / "meshd-aider-settings.yml"
    flags = {
        **dict.fromkeys(("--model", "--weak-model", "--editor-model"), name),
        "--openai-api-base": f"{target.url}/v1",
        "--model-metadata-file": metadata_file,
        "--model-settings-file": settings_file,
        "--timeout": _TIMEOUT_S,
        # Otherwise, each request would change the repository map near the start of the prompt, causing cache misses.
        "--map-refresh": "files",
    }
    over_dotenv = {"OPENAI_BASE_URL": f"{target.url}/v1", **target.past_proxies}
    pairs = [*flags.items(), *(("--set-env", f"{variable}={value}") for variable, value in over_dotenv.items())]
    return AgentSetup(
        {"LITELLM_LOCAL_MODEL_COST_MAP": "True"},
        [str(word) for pair in pairs for word in pair],
        {metadata_file: json.dumps(metadata), settings_file: json.dumps(settings)},
    )


AGENTS: Final = {
    agent.program: agent
    for agent in (
        Agent(
            program="claude",
            install="npm install -g @anthropic-ai/claude-code",
            setup=_claude,
            key_variable="ANTHROPIC_AUTH_TOKEN",
            trust_variable="NODE_EXTRA_CA_CERTS",
            prompt_tokens=12_500,
            batch_words=("-p", "--print"),
            unset=(
                "ANTHROPIC_*",
                "CLAUDE_CODE_OAUTH_TOKEN",
                *(f"CLAUDE_CODE_USE_{cloud}" for cloud in _CLAUDE_CLOUDS),
            ),
            elsewhere=(
                "--cloud",
                "--remote",
                "--environment",
                "--desktop",
                "--remote-control",
                "--rc",
                "remote-control",
                "rc",
                "ultrareview",
            ),
            value_flags=("--model", "--agent", "-n", "--name", "--add-dir", "-r", "--resume", "-w", "--worktree"),
            settings_file_flag="--settings",
        ),
        Agent(
            program="codex",
            install="npm install -g @openai/codex",
            setup=_codex,
            key_variable=_KEY,
            trust_variable="CODEX_CA_CERTIFICATE",
            prompt_tokens=9_500,
            batch_words=("exec", "e", "review"),
            elsewhere=(
                "--oss",
                "--local-provider",
                "--remote",
                "--cloud",
                "model_provider",
                "cloud",
                "queue",
                "remote-control",
            ),
            subcommands=("exec", "e", "review", "resume", "fork"),
            value_flags=("-c", "--config", "-m", "--model", "-p", "--profile", "-C", "--cd", "--add-dir"),
            setting_flags=("-c", "--config"),
        ),
        Agent(
            program="opencode",
            install="npm install -g opencode-ai",
            setup=_opencode,
            key_variable=_KEY,
            trust_variable="NODE_EXTRA_CA_CERTS",
            takes_address_limits=False,
            prompt_tokens=7_500,
            batch_words=("run",),
            elsewhere=("--server", "--attach", "--no-standalone", "--service", "attach", "service", "pair"),
            subcommands=("run", "acp", "serve"),
            value_flags=("--log-level", "--prompt", "-s", "--session", "-m", "--model", "--agent"),
            settings_variable="OPENCODE_CONFIG_CONTENT",
        ),
        Agent(
            program="aider",
            install="uv tool install --python 3.12 aider-chat",
            setup=_aider,
            key_variable="AIDER_OPENAI_API_KEY",
            trust_variable="SSL_CERT_FILE",
            prompt_tokens=2_500,
            batch_words=("-m", "--message", "--msg", "-f", "--message-file"),
            calls_tools=False,
        ),
    )
}
