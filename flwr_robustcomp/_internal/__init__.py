"""Small general-purpose utilities, independent of federated learning."""
