"""The server's choice of the bits, in a run that is set below one bit."""
