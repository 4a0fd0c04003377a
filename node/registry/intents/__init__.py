"""Write intents, with which a push needs one or two log entries instead of one for each layer.

The terms are:

- An *intent* is an entry in the state that names a repository and a member, its *holder*.
- A *pending record* is a file in which the holder keeps an upload or a mount that the log may not have yet.

The docstrings in this package refer to these rules by number:

1. A member records the first blob of a repository and opens an intent with one entry (`writer`).
2. Once the intent is stable, the member acknowledges a blob when the blob and its pending record are on its disk. It
   proposes the records together, with their manifest or after a second, and removes the files when the entry is
   stable (`writer`, `holder`).
3. A member that misses a blob in a repository first has the holders of its intents commit their pending records of that
   blob, and then reads again (`lookup`). A store does the same before it deletes a blob.
4. A record can be repeated, for example after a crash. The state machine ignores it if the blob has been deleted since
   it was accepted, and checks quotas and residency (`consensus.state.apply.intents`).
5. The holder ends an intent only after it has removed the intent's directory, which must be empty (`pending`). The
   removal of a member ends its intents too.

docs/explanation/consistency.md describes what clients see.
"""
