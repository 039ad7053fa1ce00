"""The questions of an operator, asked of a deployment's record and of a simulation's."""

from __future__ import annotations

from pathlib import Path

from rich.console import Console

from flwr_robustcomp.observers import Recorder
from flwr_robustcomp.observers.watch.answers import View, view_of
from flwr_robustcomp.observers.watch.terminal import screen
from flwr_robustcomp.observers.watch.watched import Watched
from flwr_robustcomp.simulations.runs.sweep import run_cells
from flwr_robustcomp.strategies import Reason, Rejection, RoundReport
from tests.simulations.kit import small


def _view(folder: Path) -> View:
    run = Watched(folder).latest
    assert run is not None
    return view_of(run)


def _report(t: int) -> RoundReport:
    return RoundReport(
        t,
        kept=tuple(range(1, 9)),
        trimmed={9: 30.0},
        rejected=(Rejection(10, Reason.WIRE, "padding bits must be zero"),),
        threshold=1.5,
        norms={**dict.fromkeys(range(1, 9), 1.5), 9: 30.0},
        bytes_received=1_000,
        bytes_sent=9_000,
        bytes_dense=50_000,
        late=(11,) if t % 2 else (),
        arrived={1: 2.0, 2: 40.0},
        seconds={"replies": 41.0, "aggregation": 0.25},
    )


def test_a_deployment_answers(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path)
    for t in range(1, 5):
        recorder(_report(t))
    facts = [
        ["Nobody"],
        ["1 trimmed", "0 with a finding"],
        ["360.0 kB", "10 times", "4.0 kB", "36.0 kB"],
        ["11 (", "2 of 4"],
        ["41.2 s", "41.0 s", "250 ms", "11", "2 of 2"],
        ["10 (wire)"],
        ["accuracy"],
    ]
    for answer, expected in zip(_view(tmp_path).answers, facts, strict=True):
        assert [fact for fact in expected if fact not in answer.text] == [], answer


def test_a_quiet_round_calls_nobody(tmp_path: Path) -> None:
    Recorder(tmp_path)(RoundReport(1, kept=(1, 2)))
    answers = _view(tmp_path).answers
    assert [answer.text for answer in answers][:2] == ["Nobody.", "No: nobody was trimmed."]
    assert not any(answer.calls for answer in answers)


def test_a_simulation_knows_who_lies_and_a_terminal_shows_it(tmp_path: Path) -> None:
    run_cells([small(rounds=4)], tmp_path)
    view = _view(tmp_path)
    assert view.run.progress.startswith("round 4 of 4, error ")
    assert "came from honest nodes" in view.answers[1].text
    console = Console(width=160)
    with console.capture() as shown:
        console.print(screen(view))
    text = shown.get()
    assert "Who looks broken" in text and ", Byzantine" in text and "last 4 rounds" in text


def test_a_terminal_only_shows_what_a_record_says(tmp_path: Path) -> None:
    Recorder(tmp_path, name="ward\x1b[2J [red]")(RoundReport(1, skipped="\x1b]0;title\x07"))
    console = Console(width=160)
    with console.capture() as shown:
        console.print(screen(_view(tmp_path)))
    assert "\x1b" not in shown.get() and "[red]" in shown.get()
