"""The separation of stacks from other native output."""

from node.supervisor.native_output import parse_output

OUTPUT = b"""assertion failed \xff
Fatal Python error: Aborted

Thread 0x04 (most recent call first):
  File "pool.py", line 1 in idle

Thread 0x03 (most recent call first):
  File "pool.py", line 1 in idle

Current thread 0x02 (most recent call first):
  File "scrub.py", line 2 in read
  File "threading.py", line 3 in run

Thread 0x01 (most recent call first):
  File "process.py", line 4 in main
"""


def test_most_useful_stacks_come_first_and_equal_ones_appear_once() -> None:
    stacks, stderr = parse_output(OUTPUT)
    assert [line.split()[-1] for line in stacks.splitlines() if "File" in line] == ["read", "run", "main", "idle"]
    assert stderr == "assertion failed \ufffd\nFatal Python error: Aborted"
