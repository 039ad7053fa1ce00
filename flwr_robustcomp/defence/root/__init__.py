"""The server's use of the clean examples of a `TrustedRoot`. `witness.RootWitness` explains a round."""
