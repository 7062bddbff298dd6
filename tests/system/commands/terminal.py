"""Runs a command on a pseudo-terminal, and keeps track of what its screen shows."""

import codecs
import fcntl
import os
import pty
import re
import select
import termios

from system.harness.waiting import wait_until

# A control sequence with its parameters and command, or one other character.
TOKEN = re.compile(r"\x1b\[([0-9;?]*)([A-Za-z])|([^\x1b])")


class Terminal:
    """A command whose controlling terminal and standard streams are a new pseudo-terminal."""

    def __init__(self, cli, *words, size=(30, 120)):
        self.master, self.slave = pty.openpty()
        self.resize(size)
        self.initial_modes = termios.tcgetattr(self.slave)
        self.output, self.parsed, self.cells, self.row, self.column = "", 0, {}, 0, 0
        self.decoder = codecs.getincrementaldecoder("utf-8")()
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        cli.environment["TERM"] = "xterm"
        self.process = cli.start(
            *words, **streams, start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.hang_up()
        os.close(self.slave)

    def hang_up(self):
        if self.master is not None:
            os.close(self.master)
        self.master = None

    def resize(self, size):
        termios.tcsetwinsize(self.master, size)

    def type(self, keys):
        os.write(self.master, keys.encode())

    def screen(self):
        """Reads the pending output, and returns the text on the screen. The screen never scrolls or wraps."""
        while select.select([self.master], [], [], 0)[0]:
            self.output += self.decoder.decode(os.read(self.master, 65536))
        while token := TOKEN.match(self.output, self.parsed):
            self.parsed = token.end()
            self.apply(*token.groups())
        return "\n".join(
            "".join(line.get(column, " ") for column in range(max(line, default=0) + 1))
            for _, line in sorted(self.cells.items())
        )

    def apply(self, parameters, command, character):
        if command == "H":
            self.row, self.column = (int(number) - 1 for number in (parameters or "1;1").split(";"))
        elif command == "J":
            self.cells.clear()
        elif command == "K":
            self.cells.pop(self.row, None)
        elif character == "\r":
            self.column = 0
        elif character == "\n":
            self.row += 1
        elif character:
            self.cells.setdefault(self.row, {})[self.column] = character
            self.column += 1

    def wait_for(self, pattern):
        """Waits until the screen has a match for the regex `pattern`."""
        try:
            return wait_until(f"the screen shows {pattern!r}", lambda: re.search(pattern, self.screen()))
        except TimeoutError as error:
            raise TimeoutError(f"{error}:\n{self.screen()}") from None

    def wait(self):
        """Waits for the command to exit, and returns its status."""
        wait_until("the command exits", lambda: (self.screen(), self.process.poll())[1] is not None)
        self.screen()
        return self.process.returncode

    def is_restored(self):
        """Returns whether the terminal has its initial modes, its normal screen and its cursor."""
        return termios.tcgetattr(self.slave) == self.initial_modes and self.output.endswith("\x1b[?1049l\x1b[?25h")
