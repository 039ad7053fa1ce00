"""`Guard`, which stands between inconsistent replies and the app's aggregation code, and the exceptions that end a run."""

from __future__ import annotations

import functools
import inspect
import math
import statistics
import sys
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import exception as flower_exceptions
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.defence.update import Metrics, common_to_most
from flwr_robustcomp.errors import ConfigurationError, in_words, printable, where
from flwr_robustcomp.strategies.flower.builtin import is_local, is_user_code
from flwr_robustcomp.strategies.replies.checks import RESERVED, shown
from flwr_robustcomp.strategies.replies.metrics import MetricBound, all_finite, filled_contents, finite_metrics, median_metrics
from flwr_robustcomp.wire.flower import LOG, private_copy, with_content
from flwr_robustcomp.wire.flower.containers import records_in
from flwr_robustcomp.wire.flower.strategies import CHECK
from flwr_robustcomp.wire.npy import record_of

OWN_ERROR = "All nodes had replied, and no reply was unlike the others."
"""The note on an exception of the app for which no node is to blame."""

_ALWAYS = (ConfigurationError, getattr(flower_exceptions, "PrivacyBudgetExhausted", ConfigurationError))  # not in older Flowers


def ends_run(error: Exception, owners: Iterable[object]) -> bool:
    """Whether an exception should reach the app, whose strategies or functions are ``owners``.

    Its class must be the app's own, and so must all its bases below `Exception`: a kind of ValueError, or any class of a
    library, may be a complaint about a reply. `ConfigurationError` and Flower's ``PrivacyBudgetExhausted`` count too,
    and so does one with the note `OWN_ERROR`.
    """
    if isinstance(error, _ALWAYS) or OWN_ERROR in getattr(error, "__notes__", ()):
        return True
    classes = [cls for cls in type(error).__mro__ if issubclass(cls, Exception) and cls is not Exception]
    packages = {_package_of(code) for owner in owners for code in _code_of(owner)}
    return bool(classes) and all(_is_of_app(cls, packages) for cls in classes)


def _code_of(owner: object) -> list[object]:
    """Return a strategy and its metrics functions, or a function, without their wrappers."""
    functions = [value for name, value in getattr(owner, "__dict__", {}).items() if "_metrics_aggr" in name]
    return [_unwrapped(code) for code in (owner, *functions)]


def _unwrapped(code: object) -> object:
    if isinstance(code, functools.partial):
        return _unwrapped(code.func)
    if inspect.isfunction(code) and "__wrapped__" in vars(code):
        return _unwrapped(vars(code)["__wrapped__"])
    return code


def _package_of(code: object) -> str:
    return str(getattr(code, "__module__", "")).partition(".")[0]


def _is_of_app(cls: type, packages: set[str]) -> bool:
    """Whether a class comes from one of the app's ``packages``, which may be installed, or from a file outside any library."""
    package = _package_of(cls)
    if not is_user_code(cls) or package in sys.stdlib_module_names:
        return False
    module = sys.modules.get(cls.__module__)
    return package in packages or module is None or is_local(module)


FLOWERS_MEAN = FedAvg().train_metrics_aggr_fn
"""Flower's default metrics aggregation function: a mean weighted by reported example counts."""

T = TypeVar("T")

_Function = Callable[[list[RecordDict], str], MetricRecord]


@dataclass
class Guard:
    """Keeps faulty nodes from ending a run through the app's aggregation code, which runs once a round.

    `incomplete` replies are left out before the call. If the code raises all the same, the run ends as in Flower, unless a node
    may be to blame: its reply is missing, or is a *suspect*, which differs from the others in any way. That costs the round's
    result, and from then on the same code gets no suspects. Honest replies differ too, so they are not left out before that.

    The methods take the ``name`` of the app's method or function. ``bound`` is that of the current aggregation.
    """

    bound: MetricBound = field(default_factory=MetricBound)
    _failed_on_suspects: set[str] = field(default_factory=set)

    def is_wary(self, name: str) -> bool:
        """Whether this code has failed on suspects."""
        return name in self._failed_on_suspects

    def suspects_to_leave_out(self, name: str, contents: Sequence[RecordDict]) -> dict[int, str]:
        """Return how each suspect differs, by index, if the code has failed on some before and they are a minority."""
        if not self.is_wary(name):
            return {}
        suspects = self._suspects(contents)
        return suspects if 2 * len(suspects) < len(contents) else {}

    def blame_nodes(self, name: str, contents: Sequence[RecordDict]) -> bool:
        """Note that the code has failed on these contents, and return whether any is a suspect."""
        if not self._suspects(contents):
            return False
        self._failed_on_suspects.add(name)
        return True

    def _suspects(self, contents: Sequence[RecordDict]) -> dict[int, str]:
        from flwr_robustcomp.strategies.replies.attachments import unusual_values  # noqa: PLC0415 - only after a failure

        most = min(max(self.bound.attackers, 1), max(0, len(contents) - 1) // 2)
        return unusual_values(contents, most, self.bound.asked) | odd_ones(contents)

    def raise_if_own(
        self, name: str, error: Exception, owners: Iterable[object], contents: Sequence[RecordDict], *, all_came: bool
    ) -> None:
        """Raise an exception of the app's code, which ``owners`` hold, unless a node may be to blame; else log its place."""
        if ends_run(error, owners):
            raise error
        if not self.blame_nodes(name, contents) and all_came:
            error.add_note(OWN_ERROR)
            raise error
        LOG.warning("%s raised %s in a round with a missing or unusual reply:\n%s", name, in_words(error), where(error))

    def call(
        self,
        name: str,
        aggregate: Callable[[list[T]], MetricRecord],
        replies: Sequence[T],
        contents: Sequence[RecordDict],
        owners: Iterable[object],
    ) -> MetricRecord | None:
        """Return what ``aggregate`` makes of the replies with these ``contents``; None if a node has made it fail."""
        lacking = incomplete(contents, self.bound.attackers)
        odd = self.suspects_to_leave_out(name, contents) | lacking
        if odd:
            LOG.warning("%s gets %d of %d replies, because one %s", name, len(replies) - len(odd), len(replies), odd[min(odd)])
        usual = [index for index in range(len(replies)) if index not in odd]
        usual_contents = [contents[index] for index in usual]
        try:
            result = aggregate([replies[index] for index in usual])
        except Exception as error:  # noqa: BLE001 - the app's code, on what clients chose to send
            all_came = not lacking and len(self.bound.sent) >= self.bound.asked
            self.raise_if_own(name, error, owners, usual_contents, all_came=all_came)
        else:
            if all_finite(result) or not _has_lone_non_finite(usual_contents):
                return result
            self._failed_on_suspects.add(name)
        LOG.warning("The medians stand in for %s in this round", name)
        return None

    def metrics(self, name: str, function: _Function, contents: Sequence[RecordDict], weight_key: str) -> MetricRecord:
        """Return the result of a metrics function within the `bound`, or the medians if a node has made it fail."""
        if not contents:
            return MetricRecord()
        if function is median_metrics:
            return median_metrics(contents, weight_key)
        if function is FLOWERS_MEAN:
            return self.mean([finite_metrics(content) for content in contents], weight_key)

        def aggregate(usual: list[RecordDict]) -> MetricRecord:
            copies = [private_copy(content) for content in usual]  # it may pop what it reads
            return self.bounded(MetricRecord(dict(function(copies, weight_key) or {})), usual, weight_key)

        result = self.call(name, aggregate, contents, contents, [function])
        return median_metrics(contents, weight_key) if result is None else result

    def mean(self, metrics: Sequence[Metrics], weight_key: str) -> MetricRecord:
        """Apply `FLOWERS_MEAN` to some clients' finite metrics. Missing ones are filled in, or they would count as zero."""
        counts = [count if isinstance(count := client.get(weight_key), int | float) else 0 for client in metrics]
        contents = filled_contents(metrics, [max(count, 0) for count in counts], weight_key)
        if not any(count > 0 for count in counts):
            return median_metrics(contents, weight_key)
        return self.bounded(FLOWERS_MEAN(contents, weight_key), contents, weight_key)

    def bounded(self, result: MetricRecord, contents: Sequence[RecordDict], weight_key: str) -> MetricRecord:
        """Return what aggregation code has made of the ``contents``, with the means of their metrics within the `bound`."""
        metrics = [_flags(content) | finite_metrics(content) for content in contents]
        return MetricRecord({**result, **self.bound.corrections(result, metrics, weight_key)})


def _has_lone_non_finite(contents: Sequence[RecordDict]) -> bool:
    """Whether some of the contents, but fewer than half, have NaN or infinity among their metrics."""
    count = sum(not all(map(all_finite, content.metric_records.values())) for content in contents)
    return 0 < count < len(contents) / 2


def _flags(content: RecordDict) -> Metrics:
    """Return a reply's booleans as numbers. The old API allows them as metrics, and a mean counts them."""
    entries = (entry for record in records_in(content, ConfigRecord).values() for entry in record.items())
    return {name: float(value) for name, value in entries if isinstance(value, bool)}


def conform(replies: Sequence[Message], weight_key: str) -> bool:
    """Whether the replies pass Flower's check: at most one ArrayRecord each, the same names in all, and example counts."""
    contents = [reply.content for reply in replies if reply.has_content()]
    names = {frozenset((key, frozenset(record)) for key, record in content.items()) for content in contents}
    counts = [[record.get(weight_key) for record in content.metric_records.values()] for content in contents]
    counted = all(len(count) == 1 and isinstance(count[0], int | float) for count in counts)
    return len(names) <= 1 and counted and all(len(content.array_records) <= 1 for content in contents)


def check_leniently(strategy: FedAvg, replies: Iterable[Message], is_train: bool, validate: bool = True) -> Any:
    """Split replies into valid ones and errors, as the strategy's `CHECK` does, but accept those that do not `conform`."""
    valid, errors = getattr(strategy, CHECK)(replies, is_train, validate=False)
    if is_train and validate:
        valid = _without_further_arrays(valid, strategy.arrayrecord_key)
    return valid, errors


def _without_further_arrays(replies: Sequence[Message], key: str) -> list[Message]:
    """Return the replies with only the model's ArrayRecord, and the arrays that most have in it. Flower's mean adds up all."""
    keys = [key if key in reply.content.array_records else next(iter(reply.content.array_records), "") for reply in replies]
    usual = common_to_most([reply.content.get(model, {}).keys() for reply, model in zip(replies, keys, strict=True)])
    stripped = []
    for reply, model in zip(replies, keys, strict=True):
        arrays = reply.content.array_records
        kept = {name: record for name, record in reply.content.items() if name == model or name not in arrays}
        if model in arrays and not usual.issuperset(arrays[model]):
            kept[model] = record_of((name, array) for name, array in arrays[model].items() if name in usual)
        stripped.append(with_content(reply, RecordDict(kept)))
    return stripped


def incomplete(contents: Sequence[RecordDict], attackers: int, matrices: Container[tuple[int, ...]] = ()) -> dict[int, str]:
    """Find the contents that lack an entry that most have, or have it in another form; return one such entry by index.

    If more contents than there are ``attackers`` differ in one record, an honest one does. That record then varies by design,
    and is not judged. An ArrayRecord may leave arrays out, as a node does with the prototypes of classes that it lacks. But one
    with the shapes of the model's ``matrices``, such as control variates, must be complete.

    Examples
    --------
    >>> from flwr.app import MetricRecord, RecordDict
    >>> contents = [RecordDict({"metrics": MetricRecord(sent)}) for sent in [{"loss": 1.0}, {"loss": 2.0}, {}]]
    >>> incomplete(contents, 1), incomplete(contents, 0)
    ({2: "lacks 'loss' of 'metrics', a number"}, {})
    """
    if not attackers:
        return {}
    lacking: dict[int, str] = {}
    for key in sorted(common_to_most([content.keys() for content in contents])):
        forms = [_form_of(key, content[key]) if key in content else set() for content in contents]
        usual = common_to_most(forms)
        if sum(form != usual for form in forms) > attackers:
            continue
        typical = next((content.get(key) for content, form in zip(contents, forms, strict=True) if form == usual), None)
        is_by_weight = isinstance(typical, ArrayRecord) and any(tuple(array.shape) in matrices for array in typical.values())
        for index, (content, form) in enumerate(zip(contents, forms, strict=True)):
            has_fewer_arrays = isinstance(content.get(key), ArrayRecord) and form < usual and not is_by_weight
            if usual - form and not has_fewer_arrays:
                lacking[index] = f"lacks {min(usual - form)}"
    return lacking if 2 * len(lacking) < len(contents) else {}


def fill_in_numbers(content: RecordDict, everyone: Sequence[RecordDict]) -> None:
    """Give a content the median of each metric that it lacks and most have as a number, in place.

    An honest site may have no value for a metric, such as an AUC on one class. That must not cost it its update.
    """
    for key, record in records_in(content, MetricRecord).items():
        others = [other[key] for other in everyone if isinstance(other.get(key), MetricRecord)]
        for name in sorted(common_to_most([other.keys() for other in others]) - record.keys()):
            values = [other.get(name) for other in others]
            numbers = [value for value in values if isinstance(value, int | float) and math.isfinite(value)]
            if 2 * len(numbers) > len(everyone):
                record[name] = statistics.median_low(numbers)


def odd_ones(contents: Sequence[RecordDict]) -> dict[int, str]:
    """Find the contents whose structure differs from the majority's; return one difference for each, by index.

    The structure is the names and types of the records, and the names, types and lengths of their entries.

    Examples
    --------
    >>> from flwr.app import MetricRecord, RecordDict
    >>> metrics = [{"loss": 1.0}, {"loss": 2.0}, {"loss": [3.0]}]
    >>> odd_ones([RecordDict({"metrics": MetricRecord(sent)}) for sent in metrics])
    {2: "lacks 'loss' of 'metrics', a number"}
    """
    forms = [{part for key, record in content.items() for part in _form_of(key, record)} for content in contents]
    usual = common_to_most(forms)
    odd = {}
    for i, form in enumerate(forms):
        if lacking := sorted(usual - form):
            odd[i] = f"lacks {lacking[0]}"
        elif more := sorted(form - usual):
            odd[i] = f"has {more[0]}"
    return odd


def _form_of(key: str, record: Mapping[str, Any]) -> set[str]:
    """Describe a record and each of its entries. The plugin's own are not the app's concern."""
    if key.startswith(RESERVED):
        return set()
    label = repr(printable(key, 64))
    entries = {f"{printable(name, 64)!r} of {label}, {_kind(record[name])}" for name in record if not name.startswith(RESERVED)}
    return {f"a {type(record).__name__} {label}", *entries}


def _kind(value: Any) -> str:
    if isinstance(value, Array):
        sides = ", ".join(map(shown, value.shape[:8]))
        return f"an array of {printable(str(value.dtype), 16)}, shape ({sides})"
    if isinstance(value, list):
        return f"a list of {len(value)}"
    return "a number" if isinstance(value, int | float) and not isinstance(value, bool) else f"a {type(value).__name__}"
