"""A mistyped URL never shows its password, and its error names the slip. These tests only parse URLs."""

import random
import re
import traceback

import click
import pytest
from click.testing import CliRunner

import redbolt
from redbolt._cli.commands import cli
from redbolt._cli.parameters import Url
from redbolt._tools.admin.backends import admin_for

SECRET = "tulip"
TEMPLATES = [
    "redis://:{}@127.0.0.1:7001/0",
    "redis://ann:{}@127.0.0.1",
    "redis://127.0.0.1?db=1&password={}",
    "rediss://ann:{}@[::1]:7001?ssl_cert_reqs=none",
    "rediss://127.0.0.1:7001/0?ssl_certfile=a.pem&ssl_password={}",
    "unix://ann:{}@/run/shop.sock?db=1",
    "unix:///run/shop.sock?password={}",
    "cluster://ann:{}@127.0.0.1:7001,127.0.0.1:7002",
    "sentinel://:{}@127.0.0.1:7001,127.0.0.1:7002/main/0",
    "sentinel://127.0.0.1:7001/main?sentinel_password={}",
    "zk://ann:{}@127.0.0.1:7001/shop",
    "zks://127.0.0.1:7001/shop?keyfile=a.pem&keyfile_password={}",
    "postgresql://ann:{}@127.0.0.1:7001/shop?sslmode=disable",
    "postgresql://127.0.0.1/shop?user=ann&password={}",
    "mysql://ann:{}@127.0.0.1:7001/shop",
    "mysql://127.0.0.1/shop?user=ann&password={}",
]
PUNCTUATION = ":/@?#&=,;[]% \"'\\"
INVISIBLE = "\ufeff\u200b\u00a0"


def full_width(character):
    return "\u3000" if character == " " else chr(ord(character) + 0xFEE0)


def delimiters(template):
    return [(template[:i], each, template[i + 1 :]) for i, each in enumerate(template) if each in PUNCTUATION]


def mistyped_urls(template):
    """Yield the URL with each slip in a delimiter, and with each unencoded character in its password."""
    for before, delimiter, after in delimiters(template):
        inserted = [text for extra in f" \n{INVISIBLE}" for text in (extra + delimiter, delimiter + extra)]
        for typed in ("", delimiter * 2, full_width(delimiter), *PUNCTUATION, *inserted):
            yield f"{before}{typed}{after}".format(SECRET)

    for character in (*PUNCTUATION, *map(full_width, PUNCTUATION), *INVISIBLE):
        for start in ("", "42", SECRET):
            yield template.format(f"{start}{character}{SECRET}")
        yield template.format(f"42{character}{SECRET}=1")
    for wrapper in ("[{}]", "<{}>", "'{}'", "\u201c{}\u201d", "\ufeff{}", "jdbc:{}", "URL={}", "{0},{0}"):
        yield template.format(wrapper.format(SECRET))
        yield wrapper.format(template.format(SECRET))
    yield "".join(full_width(each) if each in PUNCTUATION else each for each in template.format(SECRET))


def shown_by_library(url):
    servers = redbolt.connect(url)
    return f"{servers!r} {servers.lock('name')!r}"


def shown_by_command(url):
    url = Url().convert(url, None, None)
    return admin_for(url).location(url)


@pytest.mark.heavy
@pytest.mark.parametrize("template", TEMPLATES)
def test_no_error_address_or_log_record_has_the_password(template, caplog):
    caplog.set_level("DEBUG")
    leaks = {}
    for url in mistyped_urls(template):
        for show in (shown_by_library, shown_by_command):
            caplog.clear()
            try:
                text = show(url)
            except (ValueError, click.UsageError) as error:
                text = "".join(traceback.format_exception(error, limit=0))
            if SECRET in text + caplog.text:
                leaks[url] = text + caplog.text
    assert not leaks, "\n".join(f"{url!a}: {text!a}" for url, text in leaks.items())


def commands(group=cli, path=()):
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield (*path, name), command


@pytest.mark.heavy
def test_no_usage_error_has_the_password(monkeypatch):
    urls = [url for template in TEMPLATES for url in mistyped_urls(template)]
    draw = random.Random(0)
    for path, command in commands():
        monkeypatch.setattr(command, "callback", None)  # so that an accepted URL reaches no server
        words = [*path, *("1" for param in command.params if isinstance(param, click.Argument))]
        for url in draw.sample(urls, 15):
            for arguments, variable in (
                ([*path, "--node", url, *words[len(path) :]], None),
                (words, url),
                ([*words, url], None),
                ([*words, f"--node:{url}"], None),
                ([url, *words], None),
            ):
                runner = CliRunner(env={"REDBOLT_NODE": variable})
                result = runner.invoke(cli, arguments, catch_exceptions=False)
                assert SECRET not in result.output, (arguments, variable)


@pytest.mark.parametrize("template", TEMPLATES)
def test_error_names_a_full_width_or_invisible_character(template):
    slips = [("", "\ufeff", template), ("", "\u201c", f"{template}\u201d")]
    slips += [
        (before, full_width(each), after) for before, each, after in delimiters(template) if each in ":@"
    ]
    for before, character, after in slips:
        for show in (shown_by_library, shown_by_command):
            code = re.escape(f"U+{ord(character):04X}")
            with pytest.raises((ValueError, click.UsageError), match=code) as caught:
                show(f"{before}{character}{after}".format(SECRET))
            assert "password" not in str(caught.value)


@pytest.mark.parametrize("host", ["127\u30020\u30020\u30021", "\uff1127.0.0.1", "127.0.0.1\u200b"])
def test_host_is_read_as_the_resolver_of_python_reads_it(host):
    assert redbolt.Node.from_url(f"redis://{host}:7001").address == "127.0.0.1:7001"


@pytest.mark.parametrize(
    "url", ["redis://:a\uff01b@127.0.0.1:x", "redis://127.0.0.1:x?client_name=\uff08a\uff09"]
)
def test_harmless_full_width_character_is_not_blamed(url):
    with pytest.raises(ValueError, match="its port must be") as caught:
        redbolt.Node.from_url(url)
    assert ("password" in str(caught.value)) == ("@" in url)


@pytest.mark.parametrize("password", ["a\uff01b", "password=a", "a:b", "\u5bc6\u7801"])
def test_unusual_password_is_kept(password):
    for template in TEMPLATES[:3]:
        assert redbolt.Node.from_url(template.format(password)).password == password


@pytest.mark.parametrize("kind", ["mysql", "postgresql"])
@pytest.mark.parametrize("show", [shown_by_library, shown_by_command])
def test_jdbc_url_is_refused_with_the_form_that_works(kind, show):
    with pytest.raises((ValueError, click.UsageError), match=f"remove jdbc:.* {kind}://user"):
        show(f"jdbc:{kind}://127.0.0.1:7001/shop?useSSL=false")


@pytest.mark.parametrize("url", ["unix://:a@/run/a:b@c.sock", "postgresql://a%EF%BC%9Ab:c@127.0.0.1/shop"])
def test_valid_url_that_resembles_a_slip_is_accepted(url, caplog):
    assert shown_by_library(url)
    assert not caplog.text


@pytest.mark.parametrize("scheme", ["zk", "sentinel", "mysql", "postgresql"])
def test_invisible_character_in_a_path_gets_a_warning(scheme, caplog):
    shown_by_library(f"{scheme}://127.0.0.1:7001/invisible\u200b")
    assert "U+200B" in caplog.text


def test_url_in_place_of_a_host_or_a_command_is_refused_without_its_password(valkey):
    url = f"redis://:{SECRET}@127.0.0.1:{valkey.port}"
    with pytest.raises(ValueError, match=r"use Node.from_url\(url\)$"):
        redbolt.Node(url)

    for arguments in (["run", "job", url, "--", "true"], ["doctor", "redis://:", SECRET, "@127.0.0.1"]):
        result = CliRunner(env={"REDBOLT_NODE": valkey.url}).invoke(cli, arguments)
        assert result.exit_code == 2
        assert "--node" in result.output
        assert SECRET not in result.output


@pytest.mark.parametrize("schedule", [["--cron", "@reboot"], ["--cron=@reboot"]])
def test_mistyped_schedule_is_not_masked_as_a_url(valkey, schedule):
    result = CliRunner().invoke(cli, ["run", "job", "--node", valkey.url, *schedule, "true"])
    assert result.output.endswith("not '@reboot'\n")


@pytest.mark.parametrize("option", ["--cron ", "--cron="])
def test_url_in_place_of_a_schedule_is_refused_without_its_password(valkey, option):
    schedule = option + valkey.url.replace("//", f"//:{SECRET}@")
    result = CliRunner().invoke(cli, ["run", "job", "--node", valkey.url, *schedule.split(), "true"])
    assert "five fields" in result.output
    assert SECRET not in result.output
