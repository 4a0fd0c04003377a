"""The signals between the supervisor and the other processes of a node."""

import signal

# Sent to a gateway that has been replaced by a reload. It stops as on SIGTERM, but the node keeps running.
SUPERSEDED_SIGNAL = signal.SIGUSR1
# Makes a process write the stacks of its threads and die. Unlike SIGABRT, it leaves no core dump with secrets.
HUNG_SIGNAL = signal.SIGALRM
# Makes one thread write its own stack. If both signals are pending, this handler runs first, because Linux nests the
# handler of the higher number inside the other.
OWN_STACK_SIGNAL = signal.SIGVTALRM
# Sent to the supervisor of a halted member. The node stops, sets its log aside, and starts again.
REJOIN_SIGNAL = signal.SIGUSR2
