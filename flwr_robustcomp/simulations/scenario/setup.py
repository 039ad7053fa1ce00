"""Building and validating a scenario's components: problem, mods, attack and strategy."""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, cast

import torch
from flwr.app import ArrayRecord
from flwr.clientapp.typing import Mod
from flwr.serverapp.strategy import FedTrimmedAvg
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.metric_names import is_loss, main_metrics
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.clients import (
    PAGE,
    Attack,
    BackdoorTrigger,
    ClientMomentum,
    CompressionMod,
    DecoyBackdoor,
    EdgeCaseBackdoor,
    FaintBackdoor,
    GradientAscent,
    InputScale,
    LabelAttack,
    LocalPrivacy,
    ModelReplacement,
    Neurotoxin,
    Poison,
    Schedule,
    ShapedBackdoor,
    StaleModel,
    UpdateAttack,
    configured_mod,
)
from flwr_robustcomp.clients.attacks.labels import Backdoor
from flwr_robustcomp.clients.update import Reply
from flwr_robustcomp.component import Component, build, parameters_of, resolve
from flwr_robustcomp.compressors.packing import reported_norm
from flwr_robustcomp.compressors.packing.exact import can_fold_model
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import ConfigurationError, UnknownKeyError, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.settings import TABLE, Settings
from flwr_robustcomp.simulations.attacks import ATTACKS, BoxedBackdoor, Collusion, PersistentSearch, Search
from flwr_robustcomp.simulations.attacks.accomplice import Accomplice, SizeClaim
from flwr_robustcomp.simulations.attacks.base import AttackerData, Model
from flwr_robustcomp.simulations.attacks.server_copy import ServerCopy
from flwr_robustcomp.simulations.problems import PROBLEMS, Classification, Problem, Relabel, hub, logistic_regression, sources
from flwr_robustcomp.simulations.problems.base import RootedProblem, StampedProblem, true_labels
from flwr_robustcomp.simulations.scenario.baselines import as_in_an_app, expects_attackers, runs_alone
from flwr_robustcomp.simulations.scenario.flower_app import PEER, UNCHANGED, FlowerApp
from flwr_robustcomp.simulations.scenario.scenario import SHORTHAND, RunConfig, Scenario
from flwr_robustcomp.strategies import CompressedStrategy, Decompressed, RobustCompressed, TrustedRoot
from flwr_robustcomp.strategies.flower.builtin import NEED_CLIENTS
from flwr_robustcomp.strategies.registry import STRATEGIES, find_strategy


def _settings_of(strategy: Component) -> dict[str, Any]:
    """Return the parameters of a strategy's class, with their given values or else their defaults."""
    parameters = parameters_of(find_strategy("strategy", strategy.name))
    return {parameter.name: strategy.params.get(parameter.name, parameter.default) for parameter in parameters}


def _own_word(strategy: Component) -> str | None:
    """Return the parameter that says how many attackers a rule expects; None if it has none."""
    settings = _settings_of(strategy)
    factory = find_strategy("strategy", strategy.name)
    words = ["trim", "num_malicious_nodes"]
    if isinstance(factory, type) and issubclass(factory, FedTrimmedAvg):
        words.append("beta")
    return next((word for word in words if word in settings), None)


def is_told(strategy: Component) -> bool:
    """Whether a strategy's settings say how many attackers to expect, in the words of its class."""
    return _own_word(strategy) in strategy.params


def in_own_words(strategy: Component, nodes: int, *, optional: bool) -> Component:
    """Turn a strategy's ``trim`` into the parameters of its class. If it has none, an ``optional`` trim is left out."""
    params = strategy.params
    trim = params.pop("trim", None)
    word = None if trim is None else _own_word(strategy)
    if word == "trim" or (word is None and not optional):
        return strategy
    if word is not None:
        require(is_number(trim) and trim >= 0, "strategy.trim", trim, 'a count, a fraction in [0, 0.5) or "byzantine+K"')
        require(word not in params, f"strategy.{word}", params.get(word), "left out beside strategy.trim, which sets it")
        count = trim_of(trim, nodes)
        params[word] = (count + 0.25) / nodes if word == "beta" else count  # Flower rounds beta times the nodes down
        if "num_nodes_to_select" in _settings_of(strategy):
            params.setdefault("num_nodes_to_select", nodes - count)
    return Component(name=strategy.name, **params)


def expected_by(strategy: Component, nodes: int) -> tuple[str, int] | None:
    """Return the setting that says how many of a round's nodes may attack, and that count; None for a rule without one."""
    word = _own_word(strategy)
    value = _settings_of(strategy).get(word or "")
    if not isinstance(value, int | float):
        return None
    count = int(value * nodes) if word == "beta" else trim_of(value, nodes)
    return f"strategy.{word} = {value:g}", count


def privacy_mods(scenario: Scenario, reply: Reply) -> list[Mod]:
    """Return a list with the scenario's local differential privacy mod; empty if privacy is off.

    The privacy budget covers all rounds, unless ``privacy.replies`` sets the number of replies to cover.
    """
    if scenario.privacy == Scenario.model_fields["privacy"].default:
        return []
    given: dict[str, Any] = {"reply": reply, "seed": scenario.seed}
    if "replies" not in scenario.privacy.params:
        given["replies"] = scenario.rounds
    return [build("privacy", {"local": LocalPrivacy}, scenario.privacy, reserved=("key",), **given)]


def inner_mods(scenario: Scenario, reply: Reply) -> list[Mod]:
    """Return the scenario's momentum, PAGE and privacy mods, outermost first. They process an update before all other mods.

    Raises `ConfigurationError` if their settings are incompatible.
    """
    beta, double, page = scenario.client_momentum, scenario.double_momentum, scenario.page_probability
    require(bool(beta) or not double, "double_momentum", double, "false without client_momentum, which it doubles")
    private = privacy_mods(scenario, reply)  # innermost, so that the other mods see only privatised updates
    require(not (page and private), "page_probability", page, "0 with privacy: a node would tell of its data twice a round")
    mods: list[Mod] = []
    if beta:
        mods.append(ClientMomentum(beta, double=double, reply=reply))
    if page:
        mods.append(PAGE(page, reply=reply))
    return mods + private


def scenario_root(problem: Problem, name: str, samples: int, epochs: int) -> TrustedRoot:
    """Return the server's source of trusted reference updates, which trains like an honest node on ``samples`` clean examples.

    ``epochs`` multiplies the local epochs. Training runs on the server, so results are the same on every engine. Raises
    `ConfigurationError` if the problem, called ``name`` in the message, has no clean data for the server or too few examples.
    """
    if not isinstance(problem, RootedProblem):
        raise ConfigurationError(f"root_samples must be 0 for the problem {name!r}, which has none for a server, got {samples}")
    local = problem.reply == "weights"
    require(epochs == 1 or local, "root_epochs", epochs, f"1 for the problem {name!r}, whose nodes reply with a gradient")
    rooted = problem

    def train(server_round: int, arrays: ArrayRecord) -> dict[str, Tensor]:
        return rooted.train_root(samples, wire.from_arrays(arrays), server_round, epochs)

    def loss(server_round: int, arrays: ArrayRecord) -> float:
        return rooted.root_loss(samples, wire.from_arrays(arrays))

    rooted.root_loss(samples, problem.initial())  # fail now, not in a round, if there are too few examples
    return TrustedRoot(train, loss, reply=problem.reply)


SCENARIO_STRATEGIES = tuple(name for name in STRATEGIES if name not in NEED_CLIENTS)
"""The strategy names that scenarios accept. FedProx and q-FedAvg are excluded: they need support in client training."""

_MAX_NODES = 1_000_000
_APP_ALONE = "app must be named in a suite, for robustcomp compare, or be given to robustcomp trial"
_TABLE_PREFIX = re.compile(rf"^{TABLE}\.(?={'|'.join(SHORTHAND)})")
"""Matches what an error about a setting has before the name of the scenario's field."""

_SCHEDULE = ("start", "stop", "fraction")
_OF_EVERY_ATTACK = (*_SCHEDULE, "partitions", "claimed_examples")


def make_problem(scenario: Scenario) -> Problem:
    """Build the scenario's problem, with a cache per process."""
    if scenario.app:
        raise ConfigurationError(_APP_ALONE)
    return _problem(*_problem_key(scenario))


def forget_problems() -> None:
    """Empty the caches of problems and of their data, after a file has changed."""
    for cached in (_problem, _setup, sources._load, hub.load_hub, logistic_regression.load_table):
        cached.cache_clear()


def metric_of(scenario: Scenario) -> str:
    """Return the name of the main metric in a scenario's round records."""
    return scenario.app.label if scenario.app else make_problem(scenario).metric


def knowledge_of(strategy: CompressedStrategy | Decompressed, nodes: int) -> dict[str, Any]:
    """Return what colluding attackers know about the server's strategy, as keyword arguments for `ColludingGrid`.

    That includes how many replies the server trims by norm when ``nodes`` nodes reply.
    """
    trim, norm_order = strategy.trimmed_by_norm(nodes) or (None, 2)
    return {
        "trim": trim,
        "norm_order": norm_order,
        "model_of": strategy.downlink_encoder.contents.model_of,
        "estimate_of": getattr(strategy, "estimate_of", None),
        "roster": getattr(strategy, "roster", None),
    }


def _problem_key(scenario: Scenario) -> tuple[str, int, int]:
    return json.dumps(scenario.problem.model_dump(), sort_keys=True), scenario.nodes, scenario.seed


@functools.lru_cache(maxsize=2)
def _problem(problem: str, nodes: int, seed: int) -> Problem:
    # Two cache entries: the cells of a comparison alternate between few problems, and a least-squares problem holds 32 MB.
    component = Component(**json.loads(problem))
    made = build("problem", PROBLEMS, component, reserved=("nodes", "seed"), base=object, nodes=nodes, seed=seed)
    if not isinstance(made, Problem):  # a custom class from an import path
        raise ConfigurationError(f"problem must have the attributes of problems.Problem, got {type(made).__name__!r}")
    return made


def server_settings(scenario: Scenario) -> Settings:
    """Return a scenario's settings with its ``trim`` as a number, and without the strategy's keys that only a simulation has.

    These stand for its arguments: ``roster = true`` and ``trusted`` for a roster, and ``root_partition`` for a root.
    """
    strategy = _with_trim(scenario).model_dump()
    if scenario.app:
        strategy.pop("root_partition", None)
    if isinstance(strategy.get("roster"), bool) and strategy.pop("roster"):
        _check_filtering(scenario, "strategy.roster", "left out", "which takes no roster", True)
        scenario.partition_ids("strategy.trusted", strategy.pop("trusted", []))
    is_stray = "trusted" in strategy and scenario.strategy.name in STRATEGIES
    require(not is_stray, "strategy.trusted", strategy.get("trusted"), "given with strategy.roster = true only")
    if not scenario.app and runs_alone(scenario.strategy):
        strategy["length_screen"] = 0
    values: dict[str, Any] = {**dict(scenario.settings), "strategy": Component(**strategy)}
    return Settings.model_construct(**values)


def make_strategy(scenario: Scenario) -> CompressedStrategy | Decompressed:
    """Build the scenario's server strategy, with its compressor, sampling and seed."""
    if scenario.strategy.name in NEED_CLIENTS:
        allowed = f"one of {', '.join(SCENARIO_STRATEGIES)}: the clients of a scenario have no part of it"
        raise ConfigurationError(f"strategy must be {allowed}, got {scenario.strategy.name!r}")
    options: dict[str, Any] = {"root": _root(scenario)} if scenario.root_samples else {}
    settings = server_settings(scenario)
    if scenario.strategy.params.get("roster") is True:
        options["roster"] = _true_roster(scenario)
    strategy = settings.make_strategy(
        **options,
        fraction_train=scenario.asked / scenario.nodes,  # Flower rounds down, then applies min_train_nodes
        fraction_evaluate=0.0,
        min_train_nodes=scenario.asked,
        min_available_nodes=scenario.nodes,
    )
    if isinstance(strategy, RobustCompressed) and any(stage.uses_root for stage in strategy.defence_stages):
        strategy.root = dataclasses.replace(options["root"], loss=None)  # only filters use it
    if scenario.sampled:
        strategy.history.sampling.seed = scenario.seed
    if "seed" not in scenario.strategy.params:
        strategy.draw_from(scenario.seed)  # a deployment would use a secret seed
    return strategy


def _true_roster(scenario: Scenario) -> dict[str, dict[str, Any]]:
    """Return a roster with each node's true number of examples, its site's name, and whether the scenario trusts it."""
    problem, trusted = make_problem(scenario), scenario.strategy.params.get("trusted", [])
    entries: list[dict[str, Any]] = [
        {"examples": problem.num_examples(i), "trusted": i in trusted} for i in range(scenario.nodes)
    ]
    for entry, name in zip(entries, getattr(problem, "site_names", ()), strict=False):
        entry["name"] = name
    return {f"partition-{i}": entry for i, entry in enumerate(entries)}


def _root(scenario: Scenario) -> TrustedRoot:
    """Return the object that computes trusted updates on the server's clean data; raise `ConfigurationError` if unusable."""
    _check_filtering(scenario, "root_samples", "0", "which has no use for a root", scenario.root_samples)
    return scenario_root(make_problem(scenario), scenario.problem.name, scenario.root_samples, scenario.root_epochs)


def _check_filtering(scenario: Scenario, field: str, allowed: str, why: str, value: object) -> None:
    """Raise `ConfigurationError` unless the strategy is a `RobustCompressed`, which the setting ``field`` requires.

    The message reads "<field> must be <allowed> with the strategy ..., <why>", and quotes the rejected ``value``.
    """
    factory = find_strategy("strategy", scenario.strategy.name)
    fits = isinstance(factory, type) and issubclass(factory, RobustCompressed)
    require(fits, field, value, f"{allowed} with the strategy {scenario.strategy.name!r}, {why}")


def _with_trim(scenario: Scenario) -> Component:
    """Return the strategy's settings with ``trim``, the number of replies to drop, validated and resolved to a number.

    ``"byzantine+2"`` becomes the expected number of Byzantine nodes per round, plus two. A rule without a ``trim`` expects that
    number, as far as it leaves an honest majority.
    """
    params = scenario.strategy.params
    nodes, attackers = scenario.asked, scenario.expected_attackers or scenario.byzantine
    expected = -(-attackers * nodes // scenario.nodes)  # rounded up; a sample may hold more
    trim = typed = params.get("trim")
    if trim is None and scenario.tells_of_attackers and not is_told(scenario.strategy):
        params["trim"] = min(expected, (nodes - 1) // 2)
        return in_own_words(Component(name=scenario.strategy.name, **params), nodes, optional=True)
    if isinstance(trim, str):
        match = re.fullmatch(r"byzantine\s*(?:\+\s*(\d+))?", trim.strip())
        if match is None:
            raise ConfigurationError(f'strategy.trim must be a count, a fraction in [0, 0.5) or "byzantine+K", got {trim!r}')
        trim = params["trim"] = expected + int(match[1] or 0)
    below = isinstance(trim, int | float) and 0 <= trim < math.inf and trim_of(trim, nodes) < nodes
    if scenario.root_samples and below:
        return Component(name=scenario.strategy.name, **params)  # a root needs no honest majority; filters check their limits
    if isinstance(trim, int | float) and 0 <= trim and (trim == math.inf or 2 * trim_of(trim, nodes) >= nodes):
        allowed = f"below half of the {nodes} {'sampled ' if scenario.sampled else ''}nodes"
        if not isinstance(typed, str):
            raise ConfigurationError(f"strategy.trim must be {allowed}, got {trim!r}")
        if 2 * attackers >= scenario.nodes:
            raise ConfigurationError(f"byzantine must be {allowed} for strategy.trim = {typed!r}, got {attackers}")
        raise ConfigurationError(f"strategy.trim must be {allowed}, got {trim}, which {typed!r} comes to")
    return in_own_words(Component(name=scenario.strategy.name, **params), nodes, optional=isinstance(typed, str))


def client_mods(scenario: Scenario) -> list[Mod]:
    """Return the mods that all nodes run, outermost first. The threat model puts the attack before or after compression."""
    if scenario.app:
        return _around([] if scenario.strategy.name == UNCHANGED else [configured_mod], scenario, scenario.app.reply)
    reply = make_problem(scenario).reply
    settings = scenario.settings
    compression = CompressionMod(
        settings.make_packing(),
        error_feedback=settings.error_feedback,
        reply=reply,
        report_norm=reported_norm(settings.strategy),
        report_delta=True,
    )
    return _around([compression], scenario, reply)


def _around(compression: list[Mod], scenario: Scenario, reply: Reply) -> list[Mod]:
    attack = _attack_mod(scenario, reply)
    inner = inner_mods(scenario, reply) if compression else []
    if scenario.byzantine == 0:
        return [*compression, *inner]
    if "claimed_examples" in scenario.attack.params:
        inner.insert(0, SizeClaim(cast("Attack", attack), scenario.attack.params["claimed_examples"]))
    if isinstance(attack, Accomplice):
        if cast("type[Collusion]", _attack_type(scenario.attack)).needs_gradient:
            inner.insert(0, GradientAscent("array", partitions=attack.partitions, schedule=attack.schedule, reply=reply))
        return [attack, *compression, *inner]  # the mark is outermost under both threat models
    on_payloads = scenario.adversary == "arbitrary" and not isinstance(attack, FaintBackdoor | Neurotoxin | StaleModel)
    return [attack, *compression, *inner] if on_payloads else [*compression, attack, *inner]


def _attack_mod(scenario: Scenario, reply: Reply) -> Mod:
    """Return the Byzantine nodes' client mod. For a colluding attack it only tags replies, to be overwritten later."""
    schedule, component = _scheduled(scenario.attack)
    given: dict[str, Any] = {"partitions": scenario.byzantine_partitions, "schedule": schedule}
    attack_type = _attack_type(component)
    if issubclass(attack_type, Collusion):
        return Accomplice(**given)
    if issubclass(attack_type, UpdateAttack | ModelReplacement | Neurotoxin | ShapedBackdoor | DecoyBackdoor):
        given["reply"] = reply
    attacks: dict[str, Callable[..., Mod]] = {component.name: attack_type}
    return build("attack", attacks, component, reserved=("seed", "reply", "uncompressed"), elsewhere=_OF_EVERY_ATTACK, **given)


def _attack_type(component: Component) -> type[UpdateAttack] | type[LabelAttack] | type[Collusion]:
    factory = resolve("attack", ATTACKS, component.name, base=(UpdateAttack, LabelAttack, Collusion))
    return cast("type[UpdateAttack] | type[LabelAttack] | type[Collusion]", factory)


def make_collusion(scenario: Scenario) -> Collusion | None:
    """Build the scenario's colluding attack; None if its Byzantine nodes act independently."""
    _, component = _scheduled(scenario.attack)
    attack_type = _attack_type(component)
    if not issubclass(attack_type, Collusion):
        return None
    attack = build("attack", {component.name: attack_type}, component, elsewhere=_OF_EVERY_ATTACK)
    if isinstance(attack, Search):
        require(attack.every <= scenario.rounds, "attack.every", attack.every, f"at most rounds = {scenario.rounds}")
    return attack


def _scheduled(attack: Component) -> tuple[Schedule, Component]:
    """Split an attack's settings in two: the schedule of rounds in which it is active, and the attack's name and parameters."""
    when = {key: value for key, value in attack.params.items() if key in _SCHEDULE}
    rest = {key: value for key, value in attack.params.items() if key not in _OF_EVERY_ATTACK}
    schedule = build("attack", {attack.name: Schedule}, Component(name=attack.name, **when))
    return schedule, Component(name=attack.name, **rest)


def check_components(scenario: Scenario) -> None:
    """Raise `ConfigurationError` unless everything that the scenario names can be built and fits together."""
    try:
        if scenario.app:
            _check_app(scenario, scenario.app)
        else:
            _check_components(scenario)
    except ConfigurationError as error:
        message = _TABLE_PREFIX.sub("", str(error))
        head, _, name = message.partition(" ")[0].partition(".")
        if isinstance(error, UnknownKeyError) and name in Scenario.model_fields:
            where = f"{name} is the scenario's own: it belongs above [{head}], in a suite below [base]"
            message = f"{head}.{name} is no parameter of the {head}; {where}"
        error.args = (message,)
        raise


def _check_components(scenario: Scenario) -> None:
    require(scenario.nodes <= _MAX_NODES, "nodes", scenario.nodes, f"at most {_MAX_NODES:,}")
    packing, model = scenario.settings.make_packing(), make_problem(scenario).initial()
    try:
        packing.check(packing.layout(model))
    except ConfigurationError as error:
        raise ConfigurationError(f"compressor {packing.compressor.name!r}: {error}") from error
    (strategy := make_strategy(scenario)).check_nodes(scenario.asked)
    for mod in client_mods(scenario):
        if isinstance(mod, UpdateAttack):
            _check_transform(mod, packing.layout(model).dim)
    if isinstance(make_collusion(scenario), Search | PersistentSearch) and scenario.byzantine:
        ServerCopy(strategy)
    _check_data(scenario)


def _check_app(scenario: Scenario, app: FlowerApp) -> None:
    if not app.label:
        raise ConfigurationError(_APP_ALONE)
    app.revealed()
    on_labels = scenario.byzantine and issubclass(_attack_type(scenario.attack), LabelAttack | BoxedBackdoor)
    require(not on_labels, "attack", scenario.attack.name, "one on updates for an app, whose labels are out of reach")
    if scenario.strategy.name == UNCHANGED:
        params = scenario.strategy.params
        require(params in ({}, PEER), "strategy", params, f"{UNCHANGED!r} without parameters, or with {PEER}")
        compressor = scenario.compressor.name
        plain = compressor == "identity" or "compressor" not in scenario.model_fields_set
        require(plain, "compressor", compressor, f"left out with the strategy {UNCHANGED!r}, which runs without the plugin")
    else:
        server_settings(scenario).make_strategy(**_stand_in_root(scenario)).check_nodes(scenario.nodes)
    client_mods(scenario)
    make_collusion(scenario)


def _stand_in_root(scenario: Scenario) -> dict[str, Any]:
    """Validate an app's ``root_partition``; return a ``root`` argument to check the strategy with, or {} without one."""
    if (partition := scenario.root_partition) is None:
        return {}
    field, nodes = "strategy.root_partition", scenario.nodes
    _check_filtering(scenario, field, "left out", "which has no use for a root", partition)
    require(type(partition) is int and 0 <= partition < nodes, field, partition, f"an integer in [0, {nodes - 1}]")
    require(partition not in scenario.byzantine_partitions, field, partition, "no attacker's (set attack.partitions)")
    return {"root": lambda server_round, arrays: arrays}


def _check_transform(attack: UpdateAttack, size: int) -> None:
    """Try the attack on a zero update, and raise `ConfigurationError` unless it returns shape (size,)."""
    try:
        transformed = attack.transform(torch.zeros(size, device="cpu"), generator(0, "trial"))
    except ConfigurationError:
        raise
    except Exception:  # noqa: BLE001 (if it also raises on real updates, its runs fail with the traceback, and others go on)
        return
    if not isinstance(transformed, Tensor) or transformed.shape != (size,):
        shape = tuple(transformed.shape) if isinstance(transformed, Tensor) else type(transformed).__name__
        raise ConfigurationError(f"attack {attack.name!r} must return a Tensor of shape ({size},), got {shape}")


def check_all(scenarios: Iterable[Scenario]) -> None:
    """Raise `ConfigurationError` unless every scenario can be built. They are grouped so that each problem is built once."""
    for scenario in sorted(scenarios, key=_problem_key):
        check_components(scenario)


def _check_data(scenario: Scenario) -> None:
    """Raise `ConfigurationError` for a label attack on a problem without labels, or a backdoor on one without images."""
    attack = _attack_type(scenario.attack)
    if not scenario.byzantine or not issubclass(attack, LabelAttack | BoxedBackdoor):
        return
    problem = make_problem(scenario)
    if not problem.labelled:
        raise ConfigurationError(
            f"attack must be one on updates for the problem {scenario.problem.name!r}, which has no labels, "
            f"got {scenario.attack.name!r}"
        )
    scalable = isinstance(problem, StampedProblem) or not issubclass(attack, InputScale)
    require(scalable, "attack", scenario.attack.name, f"one on labels or updates for the problem {scenario.problem.name!r}")
    has_images = isinstance(problem, StampedProblem) and scenario.problem.params.get("data") != "csv"
    if issubclass(attack, Backdoor | BoxedBackdoor) and not has_images:
        raise ConfigurationError(
            f"attack must be one on labels or updates for the problem {scenario.problem.name!r}, which has no images to mark, "
            f"got {scenario.attack.name!r}"
        )
    if issubclass(attack, Backdoor | BoxedBackdoor) and isinstance(classes := getattr(problem, "classes", None), int):
        target = scenario.attack.params.get("target", 0)
        require(target < classes, "attack.target", target, f"one of the {classes} classes, counted from 0")
    if issubclass(attack, BackdoorTrigger | BoxedBackdoor):
        _check_pattern(scenario, cast("StampedProblem", problem))
    if issubclass(attack, EdgeCaseBackdoor):
        allowed = f"'classification' for the attack {scenario.attack.name!r}"
        require(isinstance(problem, Classification), "problem", scenario.problem.name, allowed)
        _backdoor_success(client_mods(scenario), None, problem, problem.initial())  # fail now if the examples do not fit


def _check_pattern(scenario: Scenario, problem: StampedProblem) -> None:
    """Raise `ConfigurationError` if a backdoor's pattern has no use for its size, or the problem cannot measure its success."""
    trigger = _trigger(client_mods(scenario), make_collusion(scenario))
    if trigger is None or not trigger.pattern_params:
        return
    pattern = trigger.pattern_params["pattern"]
    if pattern == "blend":  # the constructor cannot tell its default size from a written one
        require("size" not in scenario.attack.params, "attack.size", trigger.size, "left out with the pattern 'blend'")
    allowed = f"'corner' for the problem {scenario.problem.name!r}, whose method backdoor has no parameter pattern"
    require(pattern == "corner" or _takes_pattern(problem), "attack.pattern", pattern, allowed)


def _takes_pattern(problem: StampedProblem) -> bool:
    return "pattern" in signature_of(problem.backdoor).parameters


def _trigger(mods: Iterable[Mod], collusion: Collusion | None) -> BackdoorTrigger | None:
    """Return the trigger of a backdoor attack; None for other attacks."""
    if isinstance(collusion, BoxedBackdoor):
        return collusion.trigger
    return next((mod for mod in mods if isinstance(mod, BackdoorTrigger)), None)


def _backdoor_success(
    mods: Iterable[Mod], trigger: BackdoorTrigger | None, problem: Problem, model: dict[str, Tensor]
) -> float | None:
    if trigger is not None and isinstance(problem, StampedProblem):
        pattern = trigger.pattern_params if _takes_pattern(problem) else {}
        return problem.backdoor(model, trigger.size, trigger.target, **pattern)
    for mod in mods:
        if isinstance(mod, EdgeCaseBackdoor) and isinstance(problem, Classification):
            return problem.edge_case_success(model, mod)
    return None


@dataclass(frozen=True)
class Setup:
    """A scenario with its built problem, mods and attack; cached per run and process for the ServerApp and ClientApp."""

    scenario: Scenario
    problem: Problem
    mods: tuple[Mod, ...]
    collusion: Collusion | None
    backdoor: BackdoorTrigger | None

    @functools.cached_property
    def has_own_mods(self) -> bool:
        """Whether the nodes run a user's attack or compressor, which may draw from the global random generators."""
        attacks = self.scenario.byzantine > 0 and self.collusion is None
        return ":" in self.scenario.compressor.name or (attacks and ":" in self.scenario.attack.name)

    def backdoor_success(self, model: dict[str, Tensor]) -> float | None:
        """Return the success rate of the scenario's backdoor in a model; None under other attacks."""
        return _backdoor_success(self.mods, self.backdoor, self.problem, model)


@functools.lru_cache(maxsize=4)
def _setup(config: str) -> Setup:
    scenario = Scenario.from_run_config(json.loads(config))
    mods = client_mods(scenario)
    collusion = make_collusion(scenario) if scenario.byzantine else None
    return Setup(scenario, make_problem(scenario), tuple(mods), collusion, _trigger(mods, collusion))


_SETUP: OneSlot[Setup] = OneSlot()


def setup_of(config: RunConfig) -> Setup:
    """Build the scenario that a run config describes, with its problem, mods and attack. The result is cached.

    The lookup is fastest when the same dict object is passed again.
    """
    return _SETUP.get([config], None, lambda: _setup(json.dumps(config, sort_keys=True)))


def outside_theory(scenario: Scenario) -> str | None:
    """Return a warning if no theorem covers the scenario's strategy and threat model; otherwise None."""
    layout = Layout.of(make_problem(scenario).initial())
    line = make_strategy(scenario).outside_theory(layout, scenario.asked, scenario.adversary)
    return None if line is None else line[1]


def too_small_to_fold(scenario: Scenario) -> str | None:
    """Return a warning if the scenario is below one bit, but has no array that can go there; otherwise None."""
    if scenario.settings.make_packing().folds == 1 or can_fold_model(Layout.of(make_problem(scenario).initial()).shapes):
        return None
    return "compressor.bits has no effect below one, because no array is large enough (docs/reference/codec.md#folding)"


def too_small_a_trim(scenario: Scenario) -> str | None:
    """Return a warning if the strategy expects fewer attackers than a round has, or is Multi-Krum in name only; else None."""
    has_root = scenario.root_samples or scenario.root_partition is not None
    if scenario.strategy.name == UNCHANGED or has_root:
        return None
    strategy = _with_trim(scenario)
    if scenario.app and expects_attackers(strategy) and strategy.name in STRATEGIES:
        strategy = in_own_words(as_in_an_app(strategy), scenario.asked, optional=True)
    attackers = -(-scenario.byzantine * scenario.asked // scenario.nodes)
    setting, expected = expected_by(strategy, scenario.asked) or ("", attackers)
    if "trim" in scenario.strategy.params:
        setting = f"strategy.trim = {scenario.strategy.params['trim']}"
    if expected < attackers:
        remedy = 'set trim = "byzantine"' if 2 * attackers < scenario.asked else "it needs an honest majority"
        return f"{setting} is for {expected} Byzantine nodes of a round, and {attackers} are to be expected; {remedy}"
    if strategy.name == "multi-krum" and "num_nodes_to_select" not in strategy.params:
        return 'strategy.num_nodes_to_select is 1 by default, which makes it Krum; set it, or trim = "byzantine"'
    return None


_EXAMPLES = 1000


def attacker_data(scenario: Scenario, problem: Problem, trigger: BackdoorTrigger | None) -> AttackerData:
    """Return the attackers' loss and its gradient. With a ``trigger``, the gradient is that of the backdoor's training.

    In a `Classification` they hold up to 1,000 training examples. Elsewhere they know the data of their own nodes, which give
    the gradient, and judge a model by the problem's metric.
    """
    relabel: Relabel = true_labels if trigger is None else Poison(trigger, scenario.seed, 0)
    if isinstance(problem, Classification):
        return AttackerData.of_classifier(*problem.attackers_sample(_EXAMPLES, relabel), backdoor=trigger is not None)

    def loss(model: Model) -> float:
        return loss_of(problem.evaluate(model), problem.metric, problem.better)

    def gradient(model: Model) -> Model:
        by_node = [problem.gradient(partition, model, relabel) for partition in sorted(scenario.byzantine_partitions)]
        return {name: functools.reduce(torch.add, (arrays[name] for arrays in by_node)) for name in by_node[0]}

    return AttackerData(loss, gradient)


def loss_of(metrics: Mapping[str, Any], metric: str, better: str) -> float:
    """Return an evaluation's ``metric`` as a number to raise. A score changes in steps, so a loss beside it breaks ties."""
    if better == "lower":
        return float(metrics[metric])
    signs = main_metrics(name for name, value in metrics.items() if is_loss(name) and isinstance(value, float))
    losses = (-sign * metrics[name] for name, sign in signs.items())
    return 1e-3 * math.asinh(next(losses, 0.0)) - float(metrics[metric])
