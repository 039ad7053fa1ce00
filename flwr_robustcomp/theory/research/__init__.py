"""Convergence bounds for the research algorithms (Byz-EF21, FedNL and others) and for a compressed downlink."""
