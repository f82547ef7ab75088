"""Sans-I/O decoder from terminal input to key names. It drops whatever is not clearly a keystroke."""

import re

ESCAPE_TIMEOUT_S = 0.05
"""How long to wait for the rest of an escape sequence before calling `KeyDecoder.flush`."""

_MAX_TYPED_CHARACTERS = 2
"""Distinct characters per read. A slow link or a busy machine can merge consecutive keystrokes."""

_ESC = b"\x1b"
_PASTE_START, _PASTE_END = b"\x1b[200~", b"\x1b[201~"
_TOKEN = rb"""(?sx)
    \x1b \[ \[?+ [ -?]*+ .                # CSI; the Linux console doubles the bracket
  | \x1b O [0-9;]*+ .                     # SS3
  | \x1b [\]PX^_] .*? (?:\x07|\x1b\\)     # OSC and other strings
  | \x1b (?=\x1b)                         # Esc, followed by another key
  | \x1b [^\[O\]PX^_]                     # Alt and a key
  | [^\x1b]
"""
_SEQUENCES = {
    "Up": (b"\x1b[A", b"\x1bOA"),
    "Down": (b"\x1b[B", b"\x1bOB"),
    "PgUp": (b"\x1b[5~",),
    "PgDn": (b"\x1b[6~",),
    "Home": (b"\x1b[H", b"\x1bOH", b"\x1b[1~", b"\x1b[7~"),
    "End": (b"\x1b[F", b"\x1bOF", b"\x1b[4~", b"\x1b[8~"),
    "Tab": (b"\t",),
    "Enter": (b"\r", b"\n"),
    "Esc": (_ESC,),
}
_NAMES = {sequence: name for name, sequences in _SEQUENCES.items() for sequence in sequences}


class KeyDecoder:
    """Decodes reads, which may split an escape sequence anywhere, to characters and names such as ``Up``."""

    def __init__(self) -> None:
        self._buffer = b""
        self._is_pasting = False
        self._has_flushed_escape = False

    def feed(self, data: bytes) -> list[str]:
        """Return the keys that one read completes."""
        if self._has_flushed_escape and data.startswith((b"[", b"O")):  # a slow link split a sequence
            data = _ESC + data
        self._has_flushed_escape = False
        self._buffer += data
        keys = []
        while token := self._take_token():
            if token == _PASTE_START:
                self._is_pasting = True
            elif token in _NAMES or len(token) == 1:
                keys.append(_NAMES.get(token) or token.decode("latin-1"))
        # Not every terminal brackets pasted text, but only a paste has many different characters in one read.
        characters = {key for key in keys if len(key) == 1 or key == "Enter"}
        return keys if len(characters) <= _MAX_TYPED_CHARACTERS else []

    def flush(self) -> list[str]:
        """Handle a pause in the input, which distinguishes the Esc key from the start of a sequence."""
        if self._is_pasting or self._buffer.startswith((b"\x1b[", b"\x1bO")):
            return []
        pending, self._buffer = self._buffer, b""
        self._has_flushed_escape = pending == _ESC
        return ["Esc"] if self._has_flushed_escape else []

    def _take_token(self) -> bytes | None:
        if self._is_pasting:
            _, end, rest = self._buffer.partition(_PASTE_END)
            if not end:
                self._buffer = self._buffer[-len(_PASTE_END) :]
                return None
            self._buffer, self._is_pasting = rest, False
        if match := re.match(_TOKEN, self._buffer):
            self._buffer = self._buffer[match.end() :]
            return match[0]
        return None
