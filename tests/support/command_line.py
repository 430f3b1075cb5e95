"""Run the command ``redbolt`` in the process of the test."""

from click.testing import CliRunner, Result

from redbolt._cli.commands import cli


def invoke(url: str, *words: str) -> Result:
    """Run the command on the server at ``url``. An unexpected exception reaches the test."""
    return CliRunner().invoke(cli, [*words, "--node", url], catch_exceptions=False)
