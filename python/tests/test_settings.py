"""TLS, credentials, variables and profiles. The CLI must agree on each combination."""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import catena
import pytest
from harness import BINARY, Cluster, dev

PROFILES = """
[default]
endpoints = "{first}"
ca_file = "ca.pem"
token_file = "reader.token"

[admin]
endpoints = ["https://{first}"]
ca_file = "~/catena/ca.pem"
cert_file = "admin.pem"
key_file = "${{HOME}}/catena/admin.key"
"""


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with dev(tmp_path_factory.mktemp("secure"), "--secure --masters 1 --nodes 2") as cluster:
        yield cluster


@pytest.fixture
def words(secure: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Writes the profiles and their files, and returns the values of the tests' placeholders."""
    (directory := tmp_path / "catena").mkdir()
    files, (first, second) = secure.ready["security"], secure.ready["endpoints"]
    for key, name in [
        ("ca_file", "ca.pem"),
        ("cert_file", "admin.pem"),
        ("key_file", "admin.key"),
        ("token_file", "app.token"),
        # This user may read no key.
        ("console_token_file", "reader.token"),
    ]:
        shutil.copy(files[key], directory / name)
    words = {"first": first, "second": second, "token": Path(files["token_file"]).read_text()}
    (directory / "profiles.toml").write_text(PROFILES.format(**words), encoding="utf-8-sig")
    monkeypatch.delenv("CATENA_PROFILES_FILE")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return words


CA, APP = "ca_file=catena/ca.pem", "token_file=catena/app.token"
CERT = "cert_file=catena/admin.pem key_file=catena/admin.key"


@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        ("", "", "permission_denied"),
        ("", "endpoints= token=", "permission_denied"),
        ("", "token={token}", "ok"),
        ("", "profile=admin", "ok"),
        (CERT, "", "ok"),
        (APP, "token=wrong", "ok"),
        ("profile=admin", "endpoints=invalid token=wrong", "ok"),
        ("profile=admin endpoints={second}", "", "ok"),
        ("", "profile=admin endpoints={first}", "ok"),
        ("", "profile=admin endpoints={second}", "invalid"),
        ("endpoints={second}", "profile=admin", "invalid"),
        ("endpoints={second}", f"profile=admin {APP}", "ok"),
        ("endpoints={first},{second}", f"{CA} {APP} server_name=localhost", "ok"),
        ("endpoints={first}", f"{CA} {APP} server_name=other", "wrong_server_name"),
        ("endpoints={first}", f"{CA} {APP} token={{token}}", "invalid"),
        ("endpoints={first}", CA, "unauthenticated"),
        ("endpoints={first}", APP, "invalid"),
        ("endpoints={first}", "", "tls_required"),
        ("endpoints={first}", f"{CA} key_file=catena/admin.key", "invalid"),
        ("endpoints={first}", "ca_file=missing", "invalid"),
        ("endpoints=no-port", "", "invalid"),
        ("profile=missing", "", "invalid"),
        ("", "profile=missing endpoints={first}", "invalid"),
        ("profile=admin", "profiles_file=~/catena/profiles.toml", "ok"),
        ("profile=admin", "profiles_file=missing.toml", "invalid"),
        ("", "profiles_file=missing.toml", "invalid"),
    ],
)
def test_settings_mean_what_they_mean_to_the_cli(
    words: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    arguments: str,
    variables: str,
    expected: str,
) -> None:
    def parse(text: str) -> dict[str, str]:
        return dict(word.split("=") for word in text.format(**words).split())

    for name, value in parse(variables).items():
        monkeypatch.setenv(f"CATENA_{name.upper()}", value)
    try:
        catena.Client(**parse(arguments)).put("k", "v")  # type: ignore[arg-type]
        code = "ok"
    except (catena.SecurityError, catena.InvalidError) as error:
        code = error.code
        assert words["token"].strip() not in str(error)
    assert code == expected
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in parse(arguments).items()]
    command = [BINARY, "put", "k", "v", "--output=json", *flags]
    ran = subprocess.run(command, capture_output=True, text=True)
    statuses = {"ok": 0, "invalid": 2}
    assert ran.returncode == statuses.get(expected) or f'"{expected}"' in ran.stderr, ran.stderr


@pytest.mark.parametrize(
    "text",
    [
        "[default]\ntoken = 'secret'",
        "token_file = 'secret'",
        "[default]\nca_file = secret",
        "[default]\nendpoints = 7401",
        "[default]\nendpoints = '{first}'\n[other]\ntoken = 'secret'",
    ],
)
def test_an_invalid_profile_is_refused_without_its_values(words: dict[str, str], text: str) -> None:
    Path("catena/profiles.toml").write_text(text.format(**words))
    with pytest.raises(catena.InvalidError, match="profiles.toml") as raised:
        catena.Client()
    ran = subprocess.run([BINARY, "get", "k"], capture_output=True, text=True)
    assert ran.returncode == 2 and "profiles.toml" in ran.stderr, ran.stderr
    assert "secret" not in str(raised.value) + ran.stderr


def test_a_relative_path_survives_a_change_of_directory(words: dict[str, str]) -> None:
    db = catena.Client(words["first"], ca_file=Path("catena/ca.pem"), token=words["token"])
    os.chdir("catena")
    assert db.put("k", "v") and words["token"].strip() not in repr(db)


def test_a_client_without_a_cluster_fails_and_later_tries_again() -> None:
    with pytest.raises(catena.InvalidError, match="CATENA_ENDPOINTS"):
        catena.Client()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)
        db = catena.Client(f"127.0.0.1:{silent.getsockname()[1]}", connect_timeout=0.5)
        for _ in range(2):
            with pytest.raises(catena.UnavailableError):
                db.put("k", "v")
            silent.accept()[0].close()
