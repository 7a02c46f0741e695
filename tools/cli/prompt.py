"""The interactive prompt, with completion, syntax hints and a persistent history."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path

from prompt_toolkit import PromptSession
from prompt_toolkit.application import get_app
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.formatted_text import StyleAndTextTuples
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.layout.processors import AfterInput
from prompt_toolkit.styles import Style

from . import command_syntax
from .session import Shell

_STYLE = Style.from_dict({"hint": "#888888", "place": "bold"})
#: The number of columns reserved for the prompt before the input.
_PROMPT_COLUMNS = 32
_COMMANDS_WITH_SECRETS = ("auth", "hello", "acl", "config", "migrate")


class CommandCompleter(Completer):
    """Completes the names and keywords of commands."""

    def get_completions(self, document: Document, event: CompleteEvent) -> Iterator[Completion]:
        *tokens, start = document.text_before_cursor.lstrip().split(" ")
        tokens = [token for token in tokens if token]
        for text, description in command_syntax.completions(tokens, start):
            yield Completion(text, start_position=-len(start), display_meta=description)


class PasswordFilteringHistory(FileHistory):
    """A history file that omits lines with passwords."""

    def store_string(self, string: str) -> None:
        if not string.lower().lstrip().startswith(_COMMANDS_WITH_SECRETS):
            super().store_string(string)


def _syntax_hint() -> StyleAndTextTuples:
    """Return the hint for the remaining arguments, truncated to fit on the line."""
    app = get_app()
    text = app.current_buffer.document.text
    tokens = text.split()
    if not tokens or app.is_done:
        return []
    rest = command_syntax.remaining_syntax_hint(tokens)
    free_columns = app.output.get_size().columns - _PROMPT_COLUMNS - len(text)
    if len(rest) > free_columns:
        rest = rest[: max(free_columns - 1, 0)] + "…"
    return [("class:hint", rest if text.endswith(" ") else f" {rest}")]


def _open_history() -> History:
    base = os.environ.get("XDG_STATE_HOME") or str(Path.home() / ".local" / "state")
    path = Path(base, "clustrio", "history")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(mode=0o600)
    except OSError:
        # If the file can't be created, keep the history for this session only.
        return InMemoryHistory()
    return PasswordFilteringHistory(str(path))


def run_prompt(session: Shell) -> int:
    """Read and run lines until the user quits."""
    # Loading the declarations takes longer than typing the first letter, so start now.
    threading.Thread(target=command_syntax.command_specs, daemon=True).start()
    prompt: PromptSession[str] = PromptSession(
        history=_open_history(),
        completer=CommandCompleter(),
        complete_while_typing=False,
        input_processors=[AfterInput(_syntax_hint)],
        style=_STYLE,
    )
    print("Press Tab to complete commands. Type 'help' for help or 'quit' to exit.")
    while True:
        transaction = "" if session.client.queued_multi_commands is None else " (transaction)"
        prompt_text = f"{session.client.address}{transaction}> "
        try:
            line = prompt.prompt([("class:place", prompt_text)])
        except KeyboardInterrupt:
            continue
        except EOFError:
            return 0
        if line.strip().lower() in ("quit", "exit"):
            return 0
        session.run_interactive_line(line)
