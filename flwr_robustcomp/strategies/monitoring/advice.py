"""The log's advice on nodes. tests/strategies/monitoring/test_safe_advice.py follows each line at broken sites."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.log import ROOT
from flwr_robustcomp.defence.measurements import OTHER_INPUTS, TRIGGER
from flwr_robustcomp.roster import Roster, quoted
from flwr_robustcomp.strategies.finding import Finding

__all__ = ["USE_DEFAULTS", "Remedies"]

USE_DEFAULTS = "The default rule and filters drop fewer, if you changed them"

_CHECKS = {
    "input scale": "scales its inputs as the others do",
    "labels": "encodes its labels or targets as the others do",
    "learning rate": "uses the agreed learning rate and epochs",
    "model not loaded": "loads the received model before training",
    "no training": "steps its optimiser and returns the trained weights",
    "reversed update": "minimises its loss, and returns its trained weights without changing the sign of the update",
    "false size": "reports its number of training examples",
    "root function": "trains the model that it gets, and returns all of its arrays",
    "used examples": "has examples that the first model was not trained on",
    "class shares": "has the classes in about the nodes' proportions",
    "other training": "uses the nodes' labels and preprocessing (and returns weights, unless its TrustedRoot says otherwise)",
}

_TELL_INPUTS = (
    "The first round is an estimate. Look at its examples: a trigger is on some that share one label, a watermark on those of "
    "any label, and another device changes them all. A trigger, or harm to the model, is a reason to go back. "
    "This strict run drops the node, unless the roster trusts it."
)

_FOR_TRIGGER = (
    "The run drops the node, unless the roster trusts it, and takes the pattern out of a single model. Look for a mark on "
    "those of its examples that share one label, and test the model with that mark. Earlier rounds' models still respond to it."
)

_FOR_LONE_ARRAY = (
    "Check that it freezes the same layers as the others. If only this node is meant to train that array, and you accept that "
    "attackers can then move frozen layers, put this in the run config: robustcomp.strategy.stages.array-limit = false"
)

_IF_SOUND = "A trusted node counts in full, and can ruin the model. Only if you know that its data and code are sound,"
_REMEDIES = "If it proves sound, see docs/guide/defence.md#sites-that-differ for how to give it its full weight."
_TRUST_IN_ROSTER = "give it trusted = true in the roster."

_MOST_HELD = 3
"""If more nodes are held back, they share one line in the log, and do not each get their own setting."""

_MOST_ENTRIES = 20
"""The most entries of a roster that is spelt out as a setting."""


@dataclass(frozen=True)
class Remedies:
    """The settings that a run may be advised to change: its ``roster`` if not None, and a root that it has or could take."""

    roster: Roster | None = None
    has_root: bool = False
    takes_root: bool = False

    def for_node(
        self, finding: Finding, trustable: Collection[int], held: Collection[int] = (), new: Collection[int] = ()
    ) -> str:
        """Return what to check at a finding's node, and what to do if its data are the cause.

        Wrong labels look just like rare data, so only clean examples can settle that. Trust is safe for the ``trustable``
        nodes, whose updates point the others' way and so cannot turn the step. For a node that is ``held`` back, it is a
        risk, so only one that looks like a ``new`` site gets the setting spelt out.
        """
        advice = self._checks(finding, trustable)
        node = finding.node
        if self.roster is None or self.has_root or finding.level == "broken" or node not in held or node in trustable:
            return advice
        if node not in new:
            return f"{advice} {_REMEDIES}"
        if len(set(held).intersection(new)) > _MOST_HELD:
            return f"{advice} {_IF_SOUND} {_TRUST_IN_ROSTER}"
        return f"{advice} {_IF_SOUND} {_trust([node], self.roster)}"

    def _checks(self, finding: Finding, trustable: Collection[int]) -> str:
        if finding.kind == OTHER_INPUTS:
            return _TELL_INPUTS
        if finding.kind == TRIGGER:
            return _FOR_TRIGGER
        if finding.kind == "lone array":
            return _FOR_LONE_ARRAY
        checks = [_CHECKS[cause] for cause in finding.causes]
        if len(checks) > 1:
            checks[-1] = f"and {checks[-1]}"
        check = f"Check that it {', '.join(checks)}."
        if finding.node == ROOT:
            return f"{check} Meanwhile the nodes judge each other."
        if self.roster is not None and self.roster[finding.node].trusted:
            check += " It is trusted, so the defence does not hold it back."
            if finding.level == "broken":
                check += " Remove its trust from the roster until it is mended."
            return check
        if finding.level == "broken" or finding.kind in ("size", "short", "pair"):
            return check
        check += " Its data may also just differ"
        if self.has_root:
            return f"{check}: then add clean examples of that kind to the root's. A mended node regains its weight slowly."
        if self.roster is not None and finding.node in trustable:
            return f"{check}. If you know that they do, {_trust(trustable, self.roster)}"
        if self.takes_root:
            return f"{check}: clean examples of every kind of site, passed as root=, can help to tell."
        return f"{check}."

    def for_sizes(self, examples: float, *, proven: bool) -> str:
        """Return the advice for large nodes that lack weight. Their sizes may be believed only once they are ``proven``."""
        if proven:
            return (
                f"They have kept looking sound. If they do have {examples:,.0f} examples, and no node lies about its size, "
                'put this in the run config: robustcomp.strategy.weighting = "examples"'
            )
        check = f"Check that they have {examples:,.0f} examples in all, and load the received model before training."
        if self.takes_root:
            check += " Clean examples, passed as root=, can give them more weight."
        return check


def _trust(nodes: Collection[int], roster: Roster) -> str:
    if roster.in_file or len(roster.sites) + len(nodes) > _MOST_ENTRIES:  # every node can read the run config
        return _TRUST_IN_ROSTER
    sites = dict(roster.sites)
    for node in sorted(nodes):
        sites[roster.key(node)] = replaced(roster[node], trusted=True)
    return f"put this in the run config: robustcomp.strategy.roster = {quoted(Roster(sites).inline())}"
