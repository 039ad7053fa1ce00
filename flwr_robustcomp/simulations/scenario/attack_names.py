"""The field's names for the attacks. A scenario reads them without importing an attack."""

__all__ = ["ATTACK_ALIASES"]

ATTACK_ALIASES: dict[str, tuple[str, ...]] = {
    "backdoor": ("BadNets",),
    "distributed-backdoor": ("DBA",),
    "gaussian-noise": ("Gaussian",),
    "inner-product": ("IPM", "FoE", "InnerProductManipulation"),
    "little-is-enough": ("ALIE", "LIE", "ALittleIsEnough"),
    "mimic": ("Mimic",),
    "min-max": ("MinMax",),
    "min-sum": ("MinSum",),
    "neurotoxin": ("Neurotoxin",),
    "poisoned-fl": ("PoisonedFL",),
    "shifted-labels": ("LF", "LabelFlipping"),
    "sign-flip": ("SF", "BF", "SignFlipping"),
}
"""What papers and other libraries call an attack. Capitals do not matter."""
