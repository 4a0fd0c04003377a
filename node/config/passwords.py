"""The refusal of passwords that are easy to guess."""

from __future__ import annotations

from consensus.system.text import is_placeholder

MIN_SCORE = 3  # On the scale of zxcvbn, this means at least 10^8 guesses.
RATED_CHARACTERS = 32  # The worst input of this length takes 0.7 s, and one of twice the length takes 3 s.


def why_guessable(password: str, username: str) -> str:
    """Return an error message if the start of a new password is common or follows a simple pattern, or else "".

    Only one thread may call this at a time, because the library keeps its input in a global variable.
    """
    from zxcvbn import zxcvbn  # Its word lists take 18 MB.

    if is_placeholder(password):
        return "the password is only a placeholder, such as ${NAME}. Give the value of the variable instead."
    if "\0" in password:
        return "the password has NUL characters, as text in UTF-16 does. Save it as UTF-8."

    rated = password[:RATED_CHARACTERS].replace("\n", " ")  # The library takes "123\n" for a number, and fails.
    if zxcvbn(rated, [username, "meridian"])["score"] >= MIN_SCORE:
        return ""
    return "the password is too easy to guess. Use several unrelated words, or random characters."
