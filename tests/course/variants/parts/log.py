"""The Raft log in memory. The first entry has index 1, and nobody mutates an entry."""

from parts import protocol


class Log:
    def __init__(self, entries):
        self.entries = list(entries)
        self.unchanged = len(self.entries)  # the length of the prefix that `take_changes` need not return

    def __len__(self):
        return len(self.entries)

    def term_at(self, index):
        return self.entries[index - 1]["term"] if index else 0

    def position(self):
        """The log with the greater position is more up to date (§5.4.1)."""
        return self.term_at(len(self)), len(self)

    def has(self, index, term):
        return 0 <= index <= len(self) and self.term_at(index) == term

    def add(self, term, command):
        """Add an entry. Return its index and term, which identify it in the whole cluster."""
        self.entries.append({"term": term, "command": command})
        return len(self), term

    def merge(self, start, entries):
        """Take a leader's entries. Only a conflict removes any, because the message may be late (§5.3)."""
        for before, entry in enumerate(entries, start):
            if not self.has(before + 1, entry["term"]):
                self.entries[before:] = entries[before - start :]
                self.unchanged = min(self.unchanged, before)
                return

    def committable(self, lengths, term):
        """Return the length that a majority has, if it ends in this term (§5.4.2). Otherwise return 0."""
        length = sorted(lengths)[-protocol.MAJORITY]
        return length if self.term_at(length) == term else 0

    def has_changes(self):
        return self.unchanged < len(self)

    def take_changes(self):
        """Return where the log has changed since the last call, and the entries from there on."""
        start, self.unchanged = self.unchanged, len(self)
        return start, self.entries[start:]
