"""The command for a rollback that the log advises, run in this process."""

import re

from typer.testing import CliRunner

from flwr_robustcomp.cli import app
from tests.support.platforms import split_command


def follow(advice):
    result = CliRunner().invoke(app, split_command(re.search("robustcomp (rollback .*)", advice)[1]))
    assert result.exit_code == 0, result.output
