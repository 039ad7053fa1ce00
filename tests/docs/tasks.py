"""Five things that a new user does first, typed from the pages alone.

``make tasks`` types them into a fresh environment, and writes the time of each into docs/index.md. The tests look at the same
blocks without a clock.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.machine import cores
from benchmarks.harness.stock_flower import LocalFlower
from tests.docs.blocks import ROOT, Block, blocks_of
from tests.quickstart import PLAIN

PAGE = ROOT / "docs/index.md"
MARKED = re.compile(r"(<!-- tasks -->\n).*?(<!-- /tasks -->)", re.DOTALL)


@dataclass(frozen=True)
class Task:
    """What somebody wants, the sections that say how, what the last command then prints, and the minutes that it may take."""

    wanted: str
    page: str
    sections: tuple[str, ...]
    prints: str
    minutes: int

    def blocks(self) -> list[Block]:
        """Return what is to be typed."""
        return [block for block in blocks_of(f"docs/{self.page}") if block.section in self.sections]


TASKS = (
    Task("a first report", "tutorial.md", ("One run", "Was it worth it?", "The report"), "report: out/suite/report.html", 2),
    Task("your own app made robust", "index.md", ("The change to an app",), "accuracy after the last round", 5),
    Task("your own filter in a comparison", "how-to/write-a-strategy.md", ("A filter",), "report: out/peel/report.html", 5),
    Task("whom the server leaves out in a run", "how-to/operate.md", ("Look at it",), "Who is suspicious?", 2),
    Task("two reports compared", "tutorial.md", ("Change one thing",), "report: out/wider/side-by-side.html", 2),
)


def typed(blocks: Iterable[Block], folder: Path, shell: Callable[[str], str]) -> str:
    """Save the files that blocks name, change the app as they show, give their commands to a shell; return what it printed."""
    printed = ""
    for block in blocks:
        if block.file:
            (folder / block.file).write_text(block.text, encoding="utf-8")
        elif block.language == "diff":
            change(block, folder)
        elif block.language == "sh":
            printed += shell(block.text)
    return printed


def change(block: Block, app: Path) -> None:
    """Change a file of an app as a reader would: a line in the place of another, or where its like stand."""
    name, *lines = block.text.splitlines()
    (file,) = app.rglob(name.removeprefix(" # "))
    text, place = file.read_text(encoding="utf-8").splitlines(), None
    for sign, line in ((one[0], one[1:]) for one in lines):
        if sign == "-":
            place = text.index(line)
            del text[place]
        else:
            text.insert(_beside(line, text) if place is None else place, line)
            place = None
    file.write_text("\n".join(text) + "\n", encoding="utf-8")


def _beside(line: str, text: list[str]) -> int:
    """Return where a new line belongs: an import beside imports, a dependency or a setting below the head of its table."""
    likes = {"from ": "from ", '    "': "dependencies = [", "robustcomp.": "[tool.flwr.app.config]"}
    (head,) = (head for beginning, head in likes.items() if line.startswith(beginning))
    return next(place for place, other in enumerate(text) if other.startswith(head)) + 1


def written(page: str, seconds: Mapping[Task, float]) -> str:
    """Return docs/index.md with the table of the tasks, and with the times where they were measured."""
    lines = ["| you want | where the commands are |", "|---|---|"]
    lines += [f"| {task.wanted} | [{task.sections[0]}]({task.page}#{_anchor(task.sections[0])}) |" for task in TASKS]
    if seconds:
        times = ["takes |", "--:|", *(f"{seconds[task]:.0f} s |" for task in TASKS)]
        lines = [f"{line} {took}" for line, took in zip(lines, times, strict=True)]
        lines += [
            "",
            f"`make tasks` typed them from these pages into a fresh environment on {cores()} cores. Reading takes longer.",
        ]
    return MARKED.sub(lambda marks: marks[1] + "\n".join(lines) + f"\n{marks[2]}", page)


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def bash(commands: str, folder: Path, environ: Mapping[str, str]) -> str:
    """Run commands as one script, and return what they printed; end with all of it where one fails."""
    line = ["bash", "-e", "-c", commands]
    done = subprocess.run(
        line, cwd=folder, env=environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"{commands}\nended with {done.returncode}:\n{done.stdout}")
    return done.stdout


def install(clone: Path, environ: Mapping[str, str]) -> Path:
    """Clone the repository, install it as the tutorial says, and return the folder of its programs."""
    subprocess.run(["git", "clone", "--quiet", str(ROOT), str(clone)], check=True)
    commands = "".join(block.text for block in blocks_of("docs/tutorial.md") if block.section == "Install")
    bash(commands, clone, {**environ, "PIP_CONSTRAINT": str(clone / "constraints.txt")})
    return clone / ".venv/bin"


def main() -> None:
    """Do one task after the other in the reader's folder, and write how long each took."""
    parser = argparse.ArgumentParser(prog="python -m tests.docs.tasks", description=str(__doc__).partition("\n")[0])
    parser.add_argument("--programs", type=Path, help="bin/ of an environment that has the package; by default a fresh one")
    programs = parser.parse_args().programs
    seconds: dict[Task, float] = {}
    with tempfile.TemporaryDirectory() as scratch, LocalFlower() as flower:
        programs = programs or install(Path(scratch, "clone"), flower.environ)
        environ = {**flower.environ, "PATH": f"{programs.absolute()}:{flower.environ['PATH']}", "COLUMNS": "140"}
        folder = shutil.copytree(PLAIN, Path(scratch, "mine"))  # the reader has an app already
        for task in TASKS:
            begun = time.monotonic()
            printed = typed(task.blocks(), folder, lambda commands: bash(commands, folder, environ))
            seconds[task] = time.monotonic() - begun
            print(f"{task.wanted}: {seconds[task]:.0f} s of {60 * task.minutes}", flush=True)
            if task.prints not in printed:
                raise SystemExit(f"{task.wanted}: nothing says {task.prints!r} in:\n{printed}")
    if late := [task.wanted for task, took in seconds.items() if took > 60 * task.minutes]:
        raise SystemExit(f"too slow: {', '.join(late)}")
    PAGE.write_text(written(PAGE.read_text(encoding="utf-8"), seconds), encoding="utf-8")


if __name__ == "__main__":
    main()
