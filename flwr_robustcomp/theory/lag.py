"""Bounds on how far the nodes' copy of the model lags behind the server's model if the downlink is compressed."""

from __future__ import annotations

import math

from flwr_robustcomp.errors import require


def lag_factor(delta: float) -> float:
    """Return how far the nodes' copy of the model can lag behind the server's, as a multiple of the longest model step.

    The copy is updated by differences, compressed with the contraction factor ``delta`` in (0, 1]. The result is
    theta = s / (1 - s) with s = sqrt(1 - delta), so 0 without compression.
    """
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    s = math.sqrt(1 - delta)
    return s * (1 + s) / delta  # 1 - s = delta / (1 + s), which does not cancel for a small delta


def replica_lag(delta: float, step: float, *, initial: float = 0.0, rounds: int | None = None) -> float:
    """Return a bound on the distance ||w_t - v_t|| from the model w to the nodes' copy v_{t+1} = v_t + C(w_{t+1} - v_t).

    Parameters
    ----------
    delta : float
        Contraction parameter of the compressor C, in (0, 1].
    step : float
        A bound S >= 0 on every model step ||w_{t+1} - w_t||.
    initial : float
        The initial lag ||w_0 - v_0|| >= 0. If nodes get w_0 compressed with a factor delta', use sqrt(1 - delta') ||w_0||.
    rounds : int, optional
        The round t; by default the bound holds for every t.

    Returns
    -------
    float
        A bound for every random draw if delta holds for every draw. If delta holds only in expectation, the bound, ``step`` and
        ``initial`` are root mean squares.

    Notes
    -----
    Let e_t = w_t - v_t. The compression error is e_{t+1} = z - C(z) with z = w_{t+1} - v_t = e_t + (w_{t+1} - w_t), so

        ||e_{t+1}|| <= s ||z|| <= s (||e_t|| + ||w_{t+1} - w_t||),  s = sqrt(1 - delta),

    and by induction ||e_t|| <= s^t ||e_0|| + (s + ... + s^t) S = s^t ||e_0|| + (1 - s^t) theta S, with theta = s / (1 - s).
    This bound is a weighted mean of ||e_0|| and theta S, so no round exceeds the larger. In root mean squares the second
    inequality is Minkowski's. It is attained: C(z) = (1 - s) z is such a compressor, and equal steps along e_0 give equality in
    both.

    Sampled, late or Byzantine nodes affect only ``step``, provided that each training node has received every payload.
    """
    theta = lag_factor(delta)
    require(step >= 0, "step", step, "at least 0")
    require(initial >= 0, "initial", initial, "at least 0")
    if rounds is None:
        return max(initial, theta * step)
    require(rounds >= 0, "rounds", rounds, "at least 0")
    left = math.sqrt(1 - delta) ** rounds
    return left * initial + (1 - left) * theta * step


def memoryless_floor(delta: float, smoothness: float, norm: float, *, kappa: float = 0.0, error: float = 0.0) -> float:
    """Return the error floor of mean ||grad F(w_t)||^2 if nodes train from a compressed model Q(w_t) without error feedback.

    Parameters
    ----------
    delta : float
        Contraction parameter of Q, in (0, 1].
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    norm : float
        An upper bound on every ||w_t||.
    kappa, error : float
        Aggregate's relative and absolute error: ||g_t - grad F(Q(w_t))|| <= kappa ||grad F(Q(w_t))|| + error; 0 <= kappa < 1.

    Returns
    -------
    float
        The limit for many rounds and a step size gamma <= 1/L_F. Smaller steps do not lower it (unlike `PrimalErrorFeedback`).

    Notes
    -----
    With s = sqrt(1 - delta), ||grad F(w) - grad F(Q(w))|| <= L_F s ||w||, so R_t = ||grad F(w_t) - g_t|| <= kappa ||grad
    F(w_t)|| + (1 + kappa) L_F s W + error, W being ``norm``. The descent lemma with gamma <= 1/L_F gives sum ||grad F(w_t)||^2
    <= 2 gap / gamma + sum R_t^2. With D and c the roots of the means of ||grad F(w_t)||^2 and of ((1 + kappa) L_F s W +
    error)^2, D^2 - (kappa D + c)^2 <= 2 gap / (gamma T), and so D tends to c / (1 - kappa) at most.

    Noise of mean zero in g_t, as of a sample of nodes, adds gamma L_F sigma^2 on the right, which smaller steps do lower.

    For kappa = error = 0 it is attained: F(w) = L_F/2 ||w - a||^2 and Q(z) = (1 - s) z stand still where (1 - s) w = a, with
    ||grad F(w)|| = L_F s ||w||.
    """
    require(0 < delta <= 1, "delta", delta, "in (0, 1]")
    require(smoothness > 0, "smoothness", smoothness, "positive")
    require(norm >= 0, "norm", norm, "at least 0")
    require(0 <= kappa < 1, "kappa", kappa, "in [0, 1)")
    require(error >= 0, "error", error, "at least 0")
    dropped = smoothness * math.sqrt(1 - delta) * norm
    return (((1 + kappa) * dropped + error) / (1 - kappa)) ** 2
