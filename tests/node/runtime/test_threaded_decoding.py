"""The event loop and the reader threads decode the same types, and any of them can be the first to do so."""

import subprocess
import sys

# The annotation pauses the main thread while msgspec prepares `Outer`, and lets a second thread decode that type.
PROGRAM = """
import threading, msgspec

def decode():
    print(msgspec.json.decode(b'{"inner": {"number": 7}}', type=Outer).inner.number)

def interrupt():
    if threading.current_thread() is threading.main_thread():
        thread = threading.Thread(target=decode)
        thread.start()
        thread.join()
    return int

class Inner(msgspec.Struct):
    number: "interrupt()"

class Outer(msgspec.Struct):
    inner: Inner

decode()
"""


def test_two_threads_can_be_the_first_to_decode_a_type() -> None:
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split() == ["7", "7"]
