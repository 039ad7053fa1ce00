"""`robustcomp supernode`: Flower's SuperNode, with an app's libraries imported once instead of for each message.

`node` runs the real SuperNode, and starts a `template` process for its current app. The template imports the libraries that
`app_imports` finds, and becomes a `fork_server`. The ``flwr-clientapp`` that Flower finds in ``PATH`` is the `launcher`, which
asks for a fork. Each fork serves one message. A spare process would need no fork, but it would repeat the imports for each
message, and a round's messages follow each other faster than that.
"""
