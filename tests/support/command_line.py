"""Run the command ``redbolt`` in the process of the test."""

from click.testing import CliRunner, Result

from redbolt._cli.commands import cli


def invoke(url: str, *arguments: str) -> Result:
    """Run the command on the server at ``url``. An unexpected exception reaches the test."""
    return CliRunner().invoke(cli, [*arguments, "--node", url], catch_exceptions=False)
