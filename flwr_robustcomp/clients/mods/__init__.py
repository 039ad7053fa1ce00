"""Client mods: compression with error feedback, momentum and differential privacy."""
