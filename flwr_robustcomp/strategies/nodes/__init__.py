"""The nodes of a run: their names, sampling, counts of rejected replies, and quarantine."""
