"""Tracks how much of each piece of a blob has been received and verified. Does no I/O."""

from collections.abc import Sequence

from consensus.model import parts

MAX_PIECES = 1 << 16


def piece_size_for(size_bytes: int) -> int:
    """Return PART_BYTES, doubled until a blob has at most MAX_PIECES pieces. A part never spans two pieces."""
    piece_bytes = parts.PART_BYTES
    while size_bytes > piece_bytes * MAX_PIECES:
        piece_bytes *= 2
    return piece_bytes


class Pieces:
    """The download progress of a blob, divided into pieces that each fill from their first byte.

    If `verifiable` is false, no bytes can be verified until the blob is complete.
    """

    def __init__(self, size_bytes: int, piece_bytes: int, *, verifiable: bool = False) -> None:
        self.size_bytes = size_bytes
        self.piece_bytes = piece_bytes
        self.count = -(-size_bytes // piece_bytes)
        self.verifiable = verifiable
        self._received = [0] * self.count
        self._verified = [0] * self.count
        self.received_bytes = 0

    @property
    def complete(self) -> bool:
        """Whether every byte of the blob has been received."""
        return self.received_bytes == self.size_bytes

    @property
    def verified_bytes(self) -> int:
        """The number of verified bytes in all pieces."""
        return sum(self._verified)

    def start(self, piece: int) -> int:
        """Return the blob offset at which the piece starts."""
        return piece * self.piece_bytes

    def stop(self, piece: int) -> int:
        """Return the blob offset at which the piece ends (exclusive)."""
        return min((piece + 1) * self.piece_bytes, self.size_bytes)

    def index_at(self, offset: int) -> int:
        """Return the index of the piece that contains `offset`."""
        return offset // self.piece_bytes

    def received_end(self, piece: int) -> int:
        """Return the blob offset of the piece's first missing byte, or the piece's end if it is complete."""
        return self.start(piece) + self._received[piece]

    def verified_end(self, piece: int) -> int:
        """Return the blob offset of the piece's first unverified byte, or the piece's end if there is none."""
        return self.start(piece) + self._verified[piece]

    def is_complete(self, piece: int) -> bool:
        """Return whether every byte of the piece has been received."""
        return self._received[piece] == self.piece_bytes or self.received_end(piece) == self.stop(piece)

    def add(self, piece: int, count: int) -> None:
        """Record that `count` more bytes of the piece have been received. Raises ValueError beyond its end."""
        self.set_progress(piece, self.received_end(piece) + count, self.verified_end(piece))

    def set_progress(self, piece: int, received_end: int, verified_end: int) -> None:
        """Set the offsets up to which the piece is received and verified. The latter must not move backwards."""
        start = self.start(piece)
        if not self.verified_end(piece) <= verified_end <= received_end <= self.stop(piece):
            raise ValueError(
                f"invalid progress for piece {piece}: it has {self.stop(piece) - start} bytes, "
                f"of which {self._verified[piece]} are verified"
            )
        self.received_bytes += received_end - self.received_end(piece)
        self._received[piece] = received_end - start
        self._verified[piece] = verified_end - start

    def drop_unverified(self, piece: int) -> None:
        """Discard the piece's unverified bytes."""
        self.set_progress(piece, self.verified_end(piece), self.verified_end(piece))

    def split(self, piece_bytes: int) -> Pieces:
        """Return the same received bytes in pieces of `piece_bytes`, which must divide the current size."""
        smaller = Pieces(self.size_bytes, piece_bytes)
        for piece in range(self.count):
            smaller.align(self.start(piece), self.stop(piece), self.received_end(piece))
        return smaller

    def align(self, start: int, stop: int, received_end: int) -> None:
        """Mark the pieces from offset `start` to `stop` as received up to `received_end`, and as missing beyond."""
        for piece in range(self.index_at(start), -(-stop // self.piece_bytes)):
            end = min(max(received_end, self.start(piece)), self.stop(piece))
            self.set_progress(piece, end, min(end, self.verified_end(piece)))

    def unverified_pieces(self) -> list[int]:
        """Return the indexes of the pieces that contain unverified bytes."""
        return [piece for piece in range(self.count) if self._received[piece] > self._verified[piece]]

    def received_extent(self, offset: int) -> int:
        """Return the offset of the first missing byte at or after `offset`, or the blob size if there is none."""
        return self._extent(offset, self._received)

    def verified_extent(self, offset: int) -> int:
        """Return the offset of the first unverified byte at or after `offset`, or the blob size if there is none."""
        return self._extent(offset, self._verified)

    def _extent(self, offset: int, counts: Sequence[int]) -> int:
        while offset < self.size_bytes:
            piece = self.index_at(offset)
            received_end = self.start(piece) + counts[piece]
            if received_end < self.stop(piece):
                return max(offset, received_end)
            offset = received_end
        return self.size_bytes
